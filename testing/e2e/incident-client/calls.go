package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
)

const (
	callInterval     = 150 * time.Millisecond
	newWatchInterval = 400 * time.Millisecond
)

// every starts a call after each interval, without waiting for the previous one. A slow server
// therefore gets as many calls as a fast one.
func (w *workload) every(interval time.Duration, kind string, call func(context.Context, int) error) {
	w.calls.Go(func() {
		for serial := 0; ; serial++ {
			select {
			case <-w.stop:
				return
			case <-time.After(interval):
			}

			attempt := func(ctx context.Context) error { return call(ctx, serial) }
			w.calls.Go(func() { w.record(kind, withTimeout(callTimeout, attempt)) })
		}
	})
}

// startCalls sends puts, linearizable reads and new watches until the end.
func (w *workload) startCalls(r route) {
	client := r.connect()
	w.every(callInterval, "failed calls: "+r.name, func(ctx context.Context, serial int) error {
		key := fmt.Sprintf("%s%s-%d", busyPrefix, r.name, serial)
		if serial%4 != 0 {
			return w.put(ctx, client, key, "")
		}
		_, err := client.Get(ctx, key)
		return err
	})

	watchClient := r.connect()
	w.every(newWatchInterval, "silent new watches: "+r.name, func(ctx context.Context, _ int) error {
		// Each Watcher has its own stream, for which the balancer picks the next endpoint.
		watcher := clientv3.NewWatcher(watchClient)
		defer watcher.Close()

		response, isOpen := <-watcher.Watch(ctx, busyPrefix, clientv3.WithPrefix())
		if !isOpen {
			return errors.New("no event")
		}
		return response.Err()
	})
}

func (w *workload) put(ctx context.Context, client *clientv3.Client, key, value string) error {
	_, err := client.Put(ctx, key, value)
	if err == nil {
		w.acknowledged.Store(key, true)
	}
	return err
}

// putLargeValues starts writers that each put one value per round, until recoveryTimeout.
func (w *workload) putLargeValues(writers, rounds, bytes int) {
	const writersPerClient = 5
	value := strings.Repeat("v", bytes)
	deadline := time.Now().Add(recoveryTimeout)

	var client *clientv3.Client
	for writer := range writers {
		if writer%writersPerClient == 0 {
			client = connect(w.members.rotated(writer / writersPerClient))
		}

		own := client
		w.calls.Go(func() {
			for round := 0; round < rounds && time.Now().Before(deadline); round++ {
				key := fmt.Sprintf("%s%d-%d-%d", largePrefix, bytes, writer, round)
				put := func(ctx context.Context) error { return w.put(ctx, own, key, value) }
				w.record("failed large puts", withTimeout(recoveryTimeout, put))
			}
		})
	}
}

// compact compacts up to the current revision. It tries every member, because some may be down.
func (w *workload) compact() {
	for _, endpoint := range w.members.endpoints {
		go withTimeout(time.Second, func(ctx context.Context) error {
			client := connect([]string{endpoint})
			defer client.Close()

			response, err := client.Get(ctx, "revision")
			if err == nil {
				_, err = client.Compact(ctx, response.Header.Revision)
			}
			return err
		})
	}
}

// respondingAddress sends a read, and returns the address that the balancer has picked for it.
func respondingAddress(ctx context.Context, client *clientv3.Client) (string, error) {
	var server peer.Peer
	request := &pb.RangeRequest{Key: []byte("address"), Serializable: true}
	kv := pb.NewKVClient(client.ActiveConnection())
	if _, err := kv.Range(ctx, request, grpc.Peer(&server)); err != nil {
		return "", err
	}
	return server.Addr.String(), nil
}
