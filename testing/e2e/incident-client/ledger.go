package main

import (
	"encoding/json"
	"log"
	"sync"
	"time"
)

// tally counts one kind of loss.
type tally struct {
	Lost  int `json:"lost"`
	Total int `json:"total"`
	// Example is the time and the error of the first loss.
	Example string `json:"example"`
}

// ledger counts losses by kind.
type ledger struct {
	mu      sync.Mutex
	tallies map[string]tally
}

// record counts one attempt, which is a loss of this kind unless err is nil.
func (l *ledger) record(kind string, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()

	t := l.tallies[kind]
	t.Total++
	if err != nil {
		t.Lost++
		if t.Example == "" {
			t.Example = time.Now().UTC().Format("15:04:05.000 ") + err.Error()
		}
	}

	if l.tallies == nil {
		l.tallies = map[string]tally{}
	}
	l.tallies[kind] = t
}

func (l *ledger) json() string {
	l.mu.Lock()
	defer l.mu.Unlock()

	text, err := json.Marshal(l.tallies)
	if err != nil {
		log.Fatal(err)
	}
	return string(text)
}
