// Watches configuration under a prefix: config_watch ENDPOINTS PREFIX
//
// Prints `set KEY VALUE` and `deleted KEY` for the existing keys and then for every change. Prints
// `read at revision N` after each full read. Runs until interrupted.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// watcher keeps a local copy of the configuration under a prefix.
type watcher struct {
	client *clientv3.Client
	prefix string
	// Last printed state.
	known map[string]string
	// Next revision to watch, or 0 if a full read is needed.
	next int64
}

func (w *watcher) set(key, value string) {
	w.known[key] = value
	fmt.Println("set", key, value)
}

func (w *watcher) delete(key string) {
	delete(w.known, key)
	fmt.Println("deleted", key)
}

// read fetches all keys and prints the differences from the known state. This handles both the
// initial load and recovery after a compaction.
func (w *watcher) read(ctx context.Context) error {
	response, err := w.client.Get(ctx, w.prefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	found := make(map[string]bool)
	for _, kv := range response.Kvs {
		found[string(kv.Key)] = true
	}
	for key := range w.known {
		if !found[key] {
			w.delete(key)
		}
	}
	for _, kv := range response.Kvs {
		if value, ok := w.known[string(kv.Key)]; !ok || value != string(kv.Value) {
			w.set(string(kv.Key), string(kv.Value))
		}
	}
	// The header has the revision of the whole store. The watch must start right after it.
	w.next = response.Header.Revision + 1
	fmt.Println("read at revision", response.Header.Revision)
	return nil
}

// follow watches from w.next until that revision is compacted or the server cancels the watch.
func (w *watcher) follow(ctx context.Context) error {
	// Cancel the watch and release its client resources on return.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if w.next == 0 {
		if err := w.read(ctx); err != nil {
			return err
		}
	}
	// Requiring a leader makes a partitioned member close the stream instead of leaving it idle.
	ctx = clientv3.WithRequireLeader(ctx)
	// The client reconnects transparently and resumes after the last delivered revision. Progress
	// notifications advance the resume revision while the prefix is idle, so that it does not fall
	// behind a compaction.
	for response := range w.client.Watch(ctx, w.prefix, clientv3.WithPrefix(), clientv3.WithRev(w.next), clientv3.WithProgressNotify()) {
		if response.CompactRevision != 0 {
			// History was compacted, so read all keys again.
			w.next = 0
			return nil
		}
		if err := response.Err(); err != nil {
			return err
		}
		for _, event := range response.Events {
			if event.Type == clientv3.EventTypeDelete {
				w.delete(string(event.Kv.Key))
			} else {
				w.set(string(event.Kv.Key), string(event.Kv.Value))
			}
			w.next = event.Kv.ModRevision + 1
		}
		if response.IsProgressNotify() {
			w.next = response.Header.Revision + 1
		}
	}
	return nil
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: config_watch ENDPOINTS PREFIX")
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ",")})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	w := &watcher{client: client, prefix: os.Args[2], known: make(map[string]string)}
	for {
		// Reads and watches have no side effects, so they are safe to retry after any error.
		if err := w.follow(context.Background()); err != nil {
			log.Printf("%v; resuming from revision %d", err, w.next)
			time.Sleep(time.Second)
		}
	}
}
