package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// lockTTL is the default of etcdctl lock, in seconds.
const lockTTL = 10

// contender is a client that wants a lock.
type contender struct {
	// result receives nil once the client has the lock, or the error with which it gave up.
	result  chan error
	release func()
}

func (c contender) await() error {
	select {
	case err := <-c.result:
		return err
	case <-time.After(recoveryTimeout):
		return errors.New("the lock was not acquired")
	}
}

// holdLocks has each kind of client hold a lock throughout, while a second one waits for it.
func (w *workload) holdLocks() {
	for _, r := range []route{w.members, w.proxies} {
		client := r.connect()
		w.holdLock(r.name, func(int) contender { return lockWithClient(client, "lock/"+r.name) })
	}
	w.holdLock("etcdctl", w.lockWithEtcdctl)
}

func (w *workload) holdLock(client string, contend func(number int) contender) {
	holder := contend(0)
	w.record("locks that were not acquired", holder.await())
	waiter := contend(1)

	w.checks = append(w.checks, func() {
		var err error
		select {
		case result := <-waiter.result:
			err = fmt.Errorf("the wait ended before the release, with error %v", result)
		default:
			holder.release()
			err = waiter.await()
		}
		w.record("lost locks: "+client, err)
	})
}

func lockWithClient(client *clientv3.Client, name string) contender {
	result := make(chan error, 1)
	session, err := concurrency.NewSession(client, concurrency.WithTTL(lockTTL))
	if err != nil {
		result <- err
		return contender{result, func() {}}
	}

	mutex := concurrency.NewMutex(session, name)
	go func() { result <- mutex.Lock(context.Background()) }()
	return contender{result, func() { _ = retry(mutex.Unlock) }}
}

func (w *workload) lockWithEtcdctl(first int) contender {
	result := make(chan error, 1)
	var once sync.Once
	report := func(err error) { once.Do(func() { result <- err }) }

	// The command prints its key once it has the lock.
	process := w.etcdctl(first, "lock lock/etcdctl", func(string) { report(nil) }, report)
	return contender{result, func() { _ = process.Signal(os.Interrupt) }}
}
