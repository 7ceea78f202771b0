// Command soak-client runs etcd's own Go client against a cluster, records every operation, and
// checks the history for linearizability with Porcupine. The test faults::disaster_soak drives it
// and injects the faults.
//
// It reads one command per line from stdin, and prints one line in response:
//
//	count     the number of acknowledged writes
//	pause     "paused", once no request is in progress
//	resume    "resumed"
//	read URL  "read", once it has read all keys from that endpoint
//	check     "linearizable" or "NOT linearizable", followed by details
package main

import (
	"bufio"
	"cmp"
	"context"
	"flag"
	"fmt"
	"log"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"sort"
	"strings"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

const (
	// Few keys make it likely that a lost or stale value is read before it is overwritten.
	keyCount = 32
	// clientsPerEndpoint exceeds one, so that a member also serves concurrent requests.
	clientsPerEndpoint = 2
	requestTimeout     = 2 * time.Second
	requestInterval    = 25 * time.Millisecond
	checkTimeout       = 10 * time.Minute
	// shownOperations is the number of operations to print on each side of a violation.
	shownOperations = 8
)

type kind int

const (
	get kind = iota
	put
	compareAndSwap
)

// input is a request. Every written value is unique, and a missing key has the empty value.
type input struct {
	kind     kind
	key      string
	expected string
	value    string
}

// output is the response to a request.
type output struct {
	// wrote says whether the request took effect as a write. If not, it has read the value.
	wrote bool
	value string
}

// model describes one register per key.
var model = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, request, response any) (bool, any) {
		in, out := request.(input), response.(output)
		if !out.wrote {
			isPossible := in.kind == get || state != in.expected
			return isPossible && state == out.value, state
		}
		return in.kind == put || state == in.expected, in.value
	},
}

// history is the record of all operations. Times are nanoseconds since start.
type history struct {
	start time.Time

	mu        sync.Mutex
	completed []porcupine.Operation
	// failed holds the writes that may or may not have taken effect.
	failed []porcupine.Operation
	writes int
}

// run sends one request, and records it.
func (h *history) run(client *clientv3.Client, in input) (output, error) {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()

	call := time.Since(h.start).Nanoseconds()
	out, err := send(ctx, client, in)
	op := porcupine.Operation{Input: in, Call: call, Output: out}
	op.Return = time.Since(h.start).Nanoseconds()

	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case err == nil:
		h.completed = append(h.completed, op)
		if out.wrote {
			h.writes++
		}
	case in.kind != get:
		h.failed = append(h.failed, op)
	}
	return out, err
}

func send(ctx context.Context, client *clientv3.Client, in input) (output, error) {
	read := clientv3.OpGet(in.key)
	write := clientv3.OpPut(in.key, in.value)

	switch in.kind {
	case get:
		response, err := client.Do(ctx, read)
		if err != nil {
			return output{}, err
		}
		return valueOf(response.Get()), nil
	case put:
		_, err := client.Do(ctx, write)
		return output{wrote: true}, err
	}

	condition := clientv3.Compare(clientv3.Value(in.key), "=", in.expected)
	if in.expected == "" {
		condition = clientv3.Compare(clientv3.CreateRevision(in.key), "=", 0)
	}
	response, err := client.Txn(ctx).If(condition).Then(write).Else(read).Commit()
	if err != nil || response.Succeeded {
		return output{wrote: true}, err
	}
	return valueOf((*clientv3.GetResponse)(response.Responses[0].GetResponseRange())), nil
}

func valueOf(response *clientv3.GetResponse) output {
	if len(response.Kvs) == 0 {
		return output{}
	}
	return output{value: string(response.Kvs[0].Value)}
}

// byKey returns the operations to check.
//
// A failed write counts as one that never returns if its value was read, and is otherwise left
// out. That changes no verdict, because nothing else can depend on it, and it keeps the search
// small.
func (h *history) byKey() map[string][]porcupine.Operation {
	h.mu.Lock()
	defer h.mu.Unlock()

	operations := map[string][]porcupine.Operation{}
	wasRead := map[string]bool{}
	for _, op := range h.completed {
		key := op.Input.(input).key
		operations[key] = append(operations[key], op)
		wasRead[op.Output.(output).value] = true
	}

	for _, op := range h.failed {
		if in := op.Input.(input); wasRead[in.value] {
			op.Return = math.MaxInt64
			operations[in.key] = append(operations[in.key], op)
		}
	}
	return operations
}

func isLinearizable(operations []porcupine.Operation) bool {
	return porcupine.CheckOperationsTimeout(model, operations, checkTimeout) == porcupine.Ok
}

// check returns the verdict on the history so far.
func (h *history) check() string {
	total := 0
	var violations []string
	for _, operations := range h.byKey() {
		total += len(operations)
		if !isLinearizable(operations) {
			violations = append(violations, h.describeViolation(operations))
		}
	}

	if len(violations) > 0 {
		return fmt.Sprintf("NOT linearizable: %d keys, such as %s", len(violations), violations[0])
	}
	return fmt.Sprintf("linearizable: %d operations, %d failed writes", total, len(h.failed))
}

// describeViolation lists the operations on one key around the first that cannot be explained.
func (h *history) describeViolation(operations []porcupine.Operation) string {
	slices.SortFunc(operations, func(a, b porcupine.Operation) int {
		return cmp.Compare(a.Call, b.Call)
	})

	// A read may have seen a write that began after it, so the later writes stay in the history.
	end := 1 + sort.Search(len(operations), func(last int) bool {
		prefix := slices.Clone(operations[:last+1])
		for _, op := range operations[last+1 : min(last+1+shownOperations, len(operations))] {
			if op.Output.(output).wrote {
				prefix = append(prefix, op)
			}
		}
		return !isLinearizable(prefix)
	})

	clock := func(ns int64) string {
		return h.start.Add(time.Duration(ns)).UTC().Format("15:04:05.000")
	}
	var lines []string
	for _, op := range operations[max(end-shownOperations, 0):min(end+shownOperations, len(operations))] {
		lines = append(lines, fmt.Sprintf("%s..%s %+v %+v", clock(op.Call), clock(op.Return), op.Input, op.Output))
	}
	return strings.Join(lines, "; ")
}

func keyName(n int) string {
	return fmt.Sprintf("soak/%d", n)
}

// work sends random requests forever. It holds gate for reading during each of them.
func work(id int, client *clientv3.Client, h *history, gate *sync.RWMutex) {
	lastSeen := map[string]string{}

	for sequence := 0; ; sequence++ {
		key := keyName(rand.IntN(keyCount))
		in := input{
			kind:     []kind{get, get, put, compareAndSwap}[rand.IntN(4)],
			key:      key,
			expected: lastSeen[key],
			value:    fmt.Sprintf("%d-%d", id, sequence),
		}

		gate.RLock()
		out, err := h.run(client, in)
		gate.RUnlock()

		if err == nil && out.wrote {
			lastSeen[key] = in.value
		} else if err == nil {
			lastSeen[key] = out.value
		}
		time.Sleep(requestInterval)
	}
}

// readAll reads each key, with retries.
func readAll(client *clientv3.Client, h *history) {
	for n := 0; n < keyCount; {
		if _, err := h.run(client, input{kind: get, key: keyName(n)}); err == nil {
			n++
		}
		time.Sleep(requestInterval)
	}
}

func connect(endpoint string, files transport.TLSInfo) *clientv3.Client {
	tlsConfig, err := files.ClientConfig()
	if err != nil {
		log.Fatal(err)
	}

	// By default, gRPC waits for up to two minutes before it dials a restarted member again.
	delays := backoff.DefaultConfig
	delays.BaseDelay, delays.MaxDelay = 100*time.Millisecond, 250*time.Millisecond
	params := grpc.ConnectParams{Backoff: delays, MinConnectTimeout: requestTimeout}

	client, err := clientv3.New(clientv3.Config{
		Endpoints:   []string{endpoint},
		TLS:         tlsConfig,
		Logger:      zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithConnectParams(params)},
	})
	if err != nil {
		log.Fatal(err)
	}
	return client
}

func main() {
	var files transport.TLSInfo
	flag.StringVar(&files.TrustedCAFile, "cacert", "", "CA of the servers")
	flag.StringVar(&files.CertFile, "cert", "", "client certificate")
	flag.StringVar(&files.KeyFile, "key", "", "private key of the client certificate")
	flag.Parse()

	h := &history{start: time.Now()}
	var gate sync.RWMutex
	for n, endpoint := range flag.Args() {
		for i := range clientsPerEndpoint {
			go work(n*clientsPerEndpoint+i, connect(endpoint, files), h, &gate)
		}
	}

	isPaused := false
	for commands := bufio.NewScanner(os.Stdin); commands.Scan(); {
		switch command, argument, _ := strings.Cut(commands.Text(), " "); command {
		case "count":
			h.mu.Lock()
			fmt.Println(h.writes)
			h.mu.Unlock()
		case "pause":
			gate.Lock()
			isPaused = true
			fmt.Println("paused")
		case "resume":
			gate.Unlock()
			isPaused = false
			fmt.Println("resumed")
		case "read":
			client := connect(argument, files)
			readAll(client, h)
			client.Close()
			fmt.Println("read")
		case "check":
			// A read may have seen a write that is still in progress, and so not in the history.
			if !isPaused {
				gate.Lock()
			}
			verdict := h.check()
			if !isPaused {
				gate.Unlock()
			}
			fmt.Println(verdict)
		default:
			log.Fatalf("unknown command %q", command)
		}
	}
}
