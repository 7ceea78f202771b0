// Service registration and discovery: registry ENDPOINTS SERVICE [NAME ADDRESS]
//
// With NAME and ADDRESS, registers an instance and prints `registered NAME ADDRESS`, then removes
// it on Enter and prints `deregistered`. Without them, prints `+ NAME ADDRESS` for each existing or
// new instance and `- NAME` for each removed one.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
)

// Seconds until the registration of a crashed instance expires.
const ttl = 15

// register adds the instance and renews its lease until the lease is lost or Enter is pressed. It
// reports whether Enter was pressed.
func register(client *clientv3.Client, service, name, address string, enter <-chan struct{}) (bool, error) {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl))
	if err != nil {
		return false, err
	}
	manager, err := endpoints.NewManager(client, service)
	if err != nil {
		return false, err
	}
	endpoint := endpoints.Endpoint{Addr: address}
	err = manager.AddEndpoint(context.Background(), service+"/"+name, endpoint, clientv3.WithLease(session.Lease()))
	if err != nil {
		// Close the session, or its lease would be renewed forever.
		_ = session.Close()
		return false, err
	}
	fmt.Println("registered", name, address)
	select {
	case <-session.Done():
		return false, nil
	case <-enter:
		// Revoking the lease deletes the key. A delayed put cannot recreate it, because a put with
		// a revoked lease fails.
		return true, session.Close()
	}
}

func stayRegistered(client *clientv3.Client, service, name, address string) {
	enter := make(chan struct{})
	go func() {
		// Wait for Enter or EOF.
		_, _ = bufio.NewReader(os.Stdin).ReadString('\n')
		close(enter)
	}()
	for {
		done, err := register(client, service, name, address, enter)
		if done && err == nil {
			fmt.Println("deregistered")
			return
		}
		// Registration is idempotent, so it is safe to retry after any error. If a grant response
		// is lost, the unused lease expires.
		if err == nil {
			err = errors.New("the lease expired")
		}
		log.Printf("%v; registering again", err)
		time.Sleep(time.Second)
	}
}

// watcher lists and watches instances, and lists them again after a compaction, as in config_watch.
// The manager's NewWatchChannel is simpler, but it stops at a compaction and does not report the
// deletions that it missed.
type watcher struct {
	client *clientv3.Client
	prefix string
	// Last printed state.
	known map[string]string
	// Next revision to watch, or 0 if a full read is needed.
	next int64
}

// update records the endpoint in a key-value pair, or removes it if the value is missing or
// invalid.
func (w *watcher) update(kv *mvccpb.KeyValue) {
	name := strings.TrimPrefix(string(kv.Key), w.prefix)
	var endpoint endpoints.Endpoint
	if err := json.Unmarshal(kv.Value, &endpoint); err != nil || endpoint.Addr == "" {
		w.forget(name)
	} else if w.known[name] != endpoint.Addr {
		w.known[name] = endpoint.Addr
		fmt.Println("+", name, endpoint.Addr)
	}
}

func (w *watcher) forget(name string) {
	if _, ok := w.known[name]; ok {
		delete(w.known, name)
		fmt.Println("-", name)
	}
}

func (w *watcher) read(ctx context.Context) error {
	response, err := w.client.Get(ctx, w.prefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	found := make(map[string]bool)
	for _, kv := range response.Kvs {
		found[strings.TrimPrefix(string(kv.Key), w.prefix)] = true
	}
	for name := range w.known {
		if !found[name] {
			w.forget(name)
		}
	}
	for _, kv := range response.Kvs {
		w.update(kv)
	}
	w.next = response.Header.Revision + 1
	return nil
}

func (w *watcher) follow(ctx context.Context) error {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	if w.next == 0 {
		if err := w.read(ctx); err != nil {
			return err
		}
	}
	for response := range w.client.Watch(ctx, w.prefix, clientv3.WithPrefix(), clientv3.WithRev(w.next), clientv3.WithProgressNotify()) {
		if response.CompactRevision != 0 {
			w.next = 0
			return nil
		}
		if err := response.Err(); err != nil {
			return err
		}
		for _, event := range response.Events {
			w.update(event.Kv)
			w.next = event.Kv.ModRevision + 1
		}
		if response.IsProgressNotify() {
			w.next = response.Header.Revision + 1
		}
	}
	return nil
}

func main() {
	if len(os.Args) != 3 && len(os.Args) != 5 {
		log.Fatal("usage: registry ENDPOINTS SERVICE [NAME ADDRESS]")
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ",")})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	if len(os.Args) == 5 {
		stayRegistered(client, os.Args[2], os.Args[3], os.Args[4])
		return
	}
	w := &watcher{client: client, prefix: os.Args[2] + "/", known: make(map[string]string)}
	for {
		if err := w.follow(context.Background()); err != nil {
			log.Printf("%v; watching again", err)
			time.Sleep(time.Second)
		}
	}
}
