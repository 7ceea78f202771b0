// Leader election: election ENDPOINTS NAME [CANDIDATE]
//
// With CANDIDATE, campaigns and prints `elected CANDIDATE` on winning, then resigns on Enter and
// prints `resigned`. If the session is lost, prints `lost` and exits immediately. Without
// CANDIDATE, prints `leader CANDIDATE` for each new leader until interrupted.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// Seconds without a keepalive before the leader is replaced.
const ttl = 30

func runCandidate(client *clientv3.Client, name, candidate string) error {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl))
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() {
		<-session.Done()
		if ctx.Err() != nil {
			return
		}
		// Once the session is lost, another candidate may already be the leader. All leader-only
		// work must stop, which here means exiting.
		fmt.Println("lost")
		os.Exit(1)
	}()
	election := concurrency.NewElection(session, name)
	// Blocks until all earlier candidates are gone. A failed campaign is not retried. Any key that
	// it created is deleted when the session expires.
	if err := election.Campaign(ctx, candidate); err != nil {
		return err
	}
	fmt.Println("elected", candidate)
	// Wait for Enter or EOF.
	_, _ = bufio.NewReader(os.Stdin).ReadString('\n')
	// Resigning lets the next candidate take over without waiting for the lease to expire.
	if err := election.Resign(ctx); err != nil {
		return err
	}
	cancel()
	// If this fails, the lease expires after its TTL.
	_ = session.Close()
	fmt.Println("resigned")
	return nil
}

// observe prints leader changes until the client closes the watch.
func observe(client *clientv3.Client, name string, last *string) error {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(context.Background()))
	defer cancel()
	// An observer creates no key, so this session's lease is unused.
	session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl))
	if err != nil {
		return err
	}
	defer session.Close()
	// Observe reports the current leader and later ones, but may skip a short-lived leader.
	for response := range concurrency.NewElection(session, name).Observe(ctx) {
		kv := response.Kvs[0]
		// The current leader is reported again after a reconnect.
		proposal := fmt.Sprintf("%s %d", kv.Key, kv.ModRevision)
		if proposal != *last {
			fmt.Println("leader", string(kv.Value))
		}
		*last = proposal
	}
	return nil
}

func main() {
	if len(os.Args) != 3 && len(os.Args) != 4 {
		log.Fatal("usage: election ENDPOINTS NAME [CANDIDATE]")
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ",")})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	if len(os.Args) == 4 {
		if err := runCandidate(client, os.Args[2], os.Args[3]); err != nil {
			log.Fatal(err)
		}
		return
	}
	last := ""
	for {
		// Observing has no side effects, so it is safe to retry after any error.
		if err := observe(client, os.Args[2], &last); err != nil {
			log.Printf("%v; observing again", err)
		}
		time.Sleep(time.Second)
	}
}
