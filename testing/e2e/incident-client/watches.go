package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

const (
	// The periodic puts go to busyPrefix, and the large ones to largePrefix.
	busyPrefix  = "busy/"
	idlePrefix  = "idle/"
	largePrefix = "large/"

	// A marker is a key under a prefix, which shows that a watch has received all earlier events.
	startMarker = "start"
	endMarker   = "end"
)

// watch records what one watch of a prefix has received.
type watch struct {
	prefix string
	keys   sync.Map
	// ended is canceled with the reason for which the watch has ended.
	ended context.Context
	end   context.CancelCauseFunc
}

// await waits for a marker. It fails if the watch ends, or is silent for recoveryTimeout.
func (watch *watch) await(marker string) error {
	for deadline := time.Now().Add(recoveryTimeout); time.Now().Before(deadline); {
		if _, isSeen := watch.keys.Load(watch.prefix + marker); isSeen {
			return nil
		}
		if watch.ended.Err() != nil {
			return context.Cause(watch.ended)
		}
		time.Sleep(pollInterval)
	}
	return errors.New("the watch is silent")
}

// newWatch returns a watch that must have received every acknowledged put by the end.
func (w *workload) newWatch(prefix, client string) *watch {
	watch := &watch{prefix: prefix}
	watch.ended, watch.end = context.WithCancelCause(context.Background())

	w.checks = append(w.checks, func() {
		err := watch.await(endMarker)
		for key := range w.acknowledged.Range {
			_, isSeen := watch.keys.Load(key)
			if err == nil && !isSeen && strings.HasPrefix(key.(string), prefix) {
				err = fmt.Errorf("the watch has skipped %s", key)
			}
		}
		w.record(fmt.Sprintf("lost watches of %s: %s", prefix, client), err)
	})
	return watch
}

// mark puts a marker under each prefix, and returns the revision.
func (w *workload) mark(marker string, prefixes ...string) (revision int64, err error) {
	var puts []clientv3.Op
	for _, prefix := range prefixes {
		puts = append(puts, clientv3.OpPut(prefix+marker, ""))
	}

	err = retry(func(ctx context.Context) error {
		response, err := w.admin.Txn(ctx).Then(puts...).Commit()
		if err == nil {
			revision = response.Header.Revision
		}
		return err
	})
	return revision, err
}

// watchEverywhere opens one watch per endpoint of each route, and as many with etcdctl. It returns
// once they work. They read only while gate is not locked.
func (w *workload) watchEverywhere(prefix string, gate *sync.RWMutex) {
	revision, _ := w.mark(startMarker, prefix)
	var watches []*watch

	for _, r := range []route{w.members, w.proxies} {
		client := r.connect(gatedDialer(gate))
		for range r.endpoints {
			watch := w.newWatch(prefix, r.name)
			watches = append(watches, watch)
			go watch.follow(clientv3.NewWatcher(client), revision)
		}
	}

	for first := range w.members.endpoints {
		watch := w.newWatch(prefix, "etcdctl")
		watches = append(watches, watch)
		onLine := func(line string) {
			passThrough(gate)
			if strings.HasPrefix(line, prefix) {
				watch.keys.Store(line, true)
			}
		}
		w.etcdctl(first, fmt.Sprintf("watch --prefix %s --rev=%d", prefix, revision), onLine, watch.end)
	}

	var started sync.WaitGroup
	for _, watch := range watches {
		started.Go(func() { w.record("watches that did not start", watch.await(startMarker)) })
	}
	started.Wait()
}

func (watch *watch) follow(watcher clientv3.Watcher, revision int64) {
	options := []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithRev(revision)}
	for response := range watcher.Watch(context.Background(), watch.prefix, options...) {
		for _, event := range response.Events {
			watch.keys.Store(string(event.Kv.Key), true)
		}
		if err := response.Err(); err != nil {
			watch.end(err)
		}
	}
	watch.end(errors.New("the watch channel was closed"))
}

func (w *workload) openWatches() {
	var neverLocked sync.RWMutex
	w.watchEverywhere(busyPrefix, &neverLocked)
	w.watchEverywhere(idlePrefix, &neverLocked)
}

func (w *workload) openSlowWatches() {
	w.watchEverywhere(largePrefix, &w.stalled)
}

// gatedConn is the socket of a process that can pause. It is not enough to leave a watch channel
// unread, because clientv3 buffers without a limit.
type gatedConn struct {
	net.Conn
	gate *sync.RWMutex
}

func (c gatedConn) Read(buffer []byte) (int, error) {
	passThrough(c.gate)
	return c.Conn.Read(buffer)
}

func gatedDialer(gate *sync.RWMutex) grpc.DialOption {
	return grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		return gatedConn{conn, gate}, err
	})
}

// passThrough blocks while gate is locked.
func passThrough(gate *sync.RWMutex) {
	gate.RLock()
	defer gate.RUnlock()
}
