// Command incident-client uses a cluster as applications do, and counts what they lose. The test
// faults::incidents drives it and injects the faults.
//
// It runs clientv3 against all members and against all proxies, and etcdctl against all members.
// It reads one command per line from stdin, and prints one line in response:
//
//	start                      opens watches, leases and locks, and begins to send calls
//	leases MEMBER COUNT TTL    keeps more leases alive, each on its own stream to that member only
//	slow-watches               opens the watches of the large puts
//	stall, read                makes those watchers stop reading, or continue
//	put CLIENTS ROUNDS BYTES   sends large puts in the background
//	compact                    compacts all history in the background
//	finish                     checks everything that is open, and prints the ledger as JSON
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const (
	// callTimeout is the default timeout of etcdctl.
	callTimeout = 5 * time.Second
	// recoveryTimeout limits each wait before and after the faults.
	recoveryTimeout = 20 * time.Second
	pollInterval    = 50 * time.Millisecond
)

// route is one way for clientv3 to reach the cluster.
type route struct {
	name      string
	endpoints []string
}

// workload is the state of all clients.
type workload struct {
	ledger
	members, proxies route
	etcdctlPath      string
	// ttl is the TTL in seconds of the leases that start grants.
	ttl int64
	// admin sends the requests that prepare and check the other clients.
	admin *clientv3.Client

	// stop is closed to end the periodic calls.
	stop chan struct{}
	// calls tracks the requests that finish must wait for.
	calls sync.WaitGroup
	// acknowledged is the set of keys whose put has succeeded.
	acknowledged sync.Map
	// stalled is locked while the slow watchers do not read.
	stalled sync.RWMutex
	// checks run concurrently at the end.
	checks []func()
}

func connect(endpoints []string, options ...grpc.DialOption) *clientv3.Client {
	config := clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop(), DialOptions: options}
	client, err := clientv3.New(config)
	if err != nil {
		log.Fatal(err)
	}
	return client
}

// connect returns a client whose balancer spreads the next streams evenly over the endpoints.
func (r route) connect(options ...grpc.DialOption) *clientv3.Client {
	client := connect(r.endpoints, options...)

	// The balancer skips an endpoint until its connection is ready.
	responded := map[string]bool{}
	_ = retry(func(ctx context.Context) error {
		for range r.endpoints {
			address, err := respondingAddress(ctx, client)
			if err != nil {
				return err
			}
			responded[address] = true
		}
		if len(responded) < len(r.endpoints) {
			return fmt.Errorf("only %v have responded", responded)
		}
		return nil
	})
	return client
}

// rotated returns all endpoints, beginning with number first.
func (r route) rotated(first int) []string {
	first %= len(r.endpoints)
	return slices.Concat(r.endpoints[first:], r.endpoints[:first])
}

func withTimeout(timeout time.Duration, call func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return call(ctx)
}

// retry repeats call until it succeeds. After recoveryTimeout, it returns the last error.
func retry(call func(context.Context) error) error {
	deadline := time.Now().Add(recoveryTimeout)
	for {
		err := withTimeout(callTimeout, call)
		if err == nil || time.Now().After(deadline) {
			return err
		}
		time.Sleep(pollInterval)
	}
}

func (w *workload) start() {
	w.openWatches()
	w.holdLocks()
	w.keepLeases()
	w.startCalls(w.members)
	w.startCalls(w.proxies)
}

func (w *workload) finish() string {
	close(w.stop)

	// The last of the new watches need an event too.
	time.Sleep(newWatchInterval)
	_, _ = w.mark("last", busyPrefix)
	w.calls.Wait()

	_, err := w.mark(endMarker, busyPrefix, idlePrefix, largePrefix)
	w.record("no recovery", err)

	var checks sync.WaitGroup
	for _, check := range w.checks {
		checks.Go(check)
	}
	checks.Wait()
	return w.json()
}

// run carries out one command, and returns the response.
func (w *workload) run(words []string) string {
	number := func(position int) int {
		value, err := strconv.Atoi(words[position])
		if err != nil {
			log.Fatal(err)
		}
		return value
	}

	switch words[0] {
	case "start":
		w.start()
	case "leases":
		w.keepLeasesAt(w.members.endpoints[number(1)], number(2), int64(number(3)))
	case "slow-watches":
		w.openSlowWatches()
	case "stall":
		w.stalled.Lock()
	case "read":
		w.stalled.Unlock()
	case "put":
		w.putLargeValues(number(1), number(2), number(3))
	case "compact":
		w.compact()
	case "finish":
		return w.finish()
	default:
		log.Fatalf("unknown command %q", words)
	}
	return "ok"
}

func main() {
	members := flag.String("members", "", "client URLs of the members, separated by commas")
	proxies := flag.String("proxies", "", "URLs of the gRPC proxies, separated by commas")
	etcdctl := flag.String("etcdctl", "", "path of etcdctl")
	ttl := flag.Int64("ttl", 5, "TTL of the leases, in seconds")
	flag.Parse()

	w := &workload{
		members:     route{"clientv3", strings.Split(*members, ",")},
		proxies:     route{"proxy", strings.Split(*proxies, ",")},
		etcdctlPath: *etcdctl,
		ttl:         *ttl,
		stop:        make(chan struct{}),
	}
	w.admin = connect(w.members.endpoints)

	for commands := bufio.NewScanner(os.Stdin); commands.Scan(); {
		fmt.Println(w.run(strings.Fields(commands.Text())))
	}
}
