// Command harness runs a Kubernetes control plane with simulated nodes on three etcd members with mutual TLS.
//
//	harness [flags] faults    rolls out Deployments through a migration, two failures and two restores
//	harness [flags] shadow    runs `etcdutl shadow` beside Go etcd during rollouts
//	harness [flags] measure   reports the API server's latencies, and the members' CPU time and memory
//	harness [flags] record    counts the requests that the API server sends to etcd
//
// .ci/kubernetes builds it, and runs it in an empty directory and in its own network and PID namespaces. It therefore
// uses fixed ports and relative paths, and leaves it to the kernel to kill its children. Any failure is fatal.
package main

import (
	"context"
	"flag"
	"log"
	"time"
)

var (
	kubernetesDir = flag.String("kubernetes", "", "directory with kube-apiserver, kube-controller-manager and kube-scheduler")
	kwokDir       = flag.String("kwok", "", "directory with kwok and stages.yaml")
	etcdBinary    = flag.String("etcd", "", "the etcd server to test")
	goEtcdBinary  = flag.String("go-etcd", "", "the Go etcd server from which `faults` migrates, or that `shadow` follows")
	etcdutlBinary = flag.String("etcdutl", "", "the etcdutl for `faults` and `shadow`")
	nodeCount     = flag.Int("nodes", 500, "number of nodes, and of pods; a multiple of 10")
)

// waitTimeout limits each wait. It covers a rollout on a busy machine with two CPUs.
const waitTimeout = 8 * time.Minute

func main() {
	flag.Parse()
	log.SetFlags(log.Ltime)

	commands := map[string]func(){"faults": runFaults, "shadow": runShadow, "measure": runMeasurement, "record": runRecording}
	command := commands[flag.Arg(0)]
	if command == nil || *nodeCount <= 0 || *nodeCount%deploymentCount != 0 {
		log.Fatal("usage: harness [flags] faults|shadow|measure|record; see -help")
	}

	writeCertificates()
	command()
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// waitUntil calls attempt until it succeeds. If it never does, its last error is fatal.
func waitUntil(what string, attempt func(ctx context.Context) error) {
	if err := retry(attempt); err != nil {
		log.Fatalf("timed out waiting until %s: %v", what, err)
	}
}

// retry repeats the attempt until it succeeds, and returns its last error after waitTimeout.
func retry(attempt func(ctx context.Context) error) error {
	deadline := time.Now().Add(waitTimeout)
	for {
		ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
		err := attempt(ctx)
		cancel()

		if err == nil || time.Now().After(deadline) {
			return err
		}
		time.Sleep(250 * time.Millisecond)
	}
}
