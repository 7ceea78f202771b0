package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
)

// The phases of a measurement and of a recording.
const (
	idleDuration     = time.Minute
	measuredRollouts = 2
)

// probe is a request that is sent at random times, whether or not earlier ones have finished.
type probe struct {
	name         string
	meanInterval time.Duration
	send         func(ctx context.Context) error

	mutex     sync.Mutex
	latencies []time.Duration
}

// counters are the totals whose increase during a phase is reported.
type counters struct {
	time             time.Time
	revision         int64
	cpu              time.Duration
	apiServerMetrics string
}

func runMeasurement() {
	etcd := startEtcd(*etcdBinary)
	k := startControlPlane(etcd.endpoints())
	w := startWorkload(k)
	create[corev1.ConfigMap](k.client.CoreV1().ConfigMaps(namespace).Create, "metadata: {name: probe}")

	measure("without rollouts", etcd, k, func() { time.Sleep(idleDuration) })
	measure("during rollouts", etcd, k, w.rollOutRepeatedly)
	for _, m := range etcd.members {
		fmt.Printf("%-32s %d MiB\n", "peak memory of "+m.name, m.process.peakMemoryMiB())
	}
}

// measure sends the probes while phase runs, and prints the results.
func measure(title string, etcd *etcdCluster, k *controlPlane, phase func()) {
	probes := newProbes(k)
	before := readCounters(etcd, k)
	ctx, stopProbes := context.WithCancel(context.Background())
	var requests sync.WaitGroup
	for _, p := range probes {
		requests.Go(func() { p.run(ctx, &requests) })
	}

	phase()
	stopProbes()
	requests.Wait()
	after := readCounters(etcd, k)

	fmt.Printf("\n%s\n", title)
	for _, p := range probes {
		p.report()
	}
	reportCounters(before, after)
}

func newProbes(k *controlPlane) []*probe {
	configMaps := k.client.CoreV1().ConfigMaps(namespace)

	// No Service changes, so from 1.38 on, this request waits for a progress notification.
	getService := func(ctx context.Context) error {
		_, err := k.client.CoreV1().Services(namespace).Get(ctx, deploymentName(0), metav1.GetOptions{})
		return err
	}
	listPods := func(ctx context.Context) error {
		_, err := k.client.CoreV1().Pods(namespace).List(ctx, metav1.ListOptions{LabelSelector: "app=" + deploymentName(0)})
		return err
	}
	patchConfigMap := func(ctx context.Context) error {
		patch := fmt.Appendf(nil, `{"data":{"value":"%d"}}`, rand.Int())
		_, err := configMaps.Patch(ctx, "probe", types.MergePatchType, patch, metav1.PatchOptions{})
		return err
	}

	return []*probe{
		{name: "GET of a Service", meanInterval: 50 * time.Millisecond, send: getService},
		{name: "LIST of a Deployment's pods", meanInterval: 500 * time.Millisecond, send: listPods},
		{name: "PATCH of a ConfigMap", meanInterval: 200 * time.Millisecond, send: patchConfigMap},
	}
}

func (p *probe) run(ctx context.Context, requests *sync.WaitGroup) {
	for ctx.Err() == nil {
		time.Sleep(time.Duration(rand.ExpFloat64() * float64(p.meanInterval)))

		requests.Go(func() {
			started := time.Now()
			if err := p.send(context.Background()); err != nil {
				log.Fatalf("%s failed: %v", p.name, err)
			}
			latency := time.Since(started)

			p.mutex.Lock()
			defer p.mutex.Unlock()
			p.latencies = append(p.latencies, latency)
		})
	}
}

func (p *probe) report() {
	slices.Sort(p.latencies)
	count := len(p.latencies)
	percentile := func(n int) float64 { return p.latencies[count*n/100].Seconds() * 1000 }
	fmt.Printf("%-32s p50 %.1f ms, p99 %.1f ms, %d requests\n", p.name, percentile(50), percentile(99), count)
}

func readCounters(etcd *etcdCluster, k *controlPlane) counters {
	c := counters{time: time.Now(), revision: etcd.revision()}
	for _, m := range etcd.members {
		c.cpu += m.process.cpuTime()
	}
	c.apiServerMetrics = string(must(k.client.RESTClient().Get().AbsPath("/metrics").DoRaw(context.Background())))
	return c
}

func reportCounters(before, after counters) {
	meanMs := func(histogram, labels string) float64 {
		increase := func(suffix string) float64 {
			series := histogram + suffix + `\{.*` + labels + `.*\}`
			return sumMetric(after.apiServerMetrics, series) - sumMetric(before.apiServerMetrics, series)
		}
		return 1000 * increase("_sum") / increase("_count")
	}
	apiWrites := meanMs("apiserver_request_duration_seconds", `verb="(?:POST|PUT|PATCH|DELETE)"`)
	etcdWrites := meanMs("etcd_request_duration_seconds", `operation="(?:create|update|delete)"`)
	fmt.Printf("%-32s mean %.1f ms, of which %.1f ms per etcd write\n", "all writes to the API server", apiWrites, etcdWrites)

	seconds := after.time.Sub(before.time).Seconds()
	cpuSeconds := (after.cpu - before.cpu).Seconds()
	fmt.Printf("%-32s %d in %.0f s\n", "writes to etcd", after.revision-before.revision, seconds)
	fmt.Printf("%-32s %.1f s, %.2f cores\n", "CPU time of all members", cpuSeconds, cpuSeconds/seconds)
}

// sumMetric adds up the values of all series in a Prometheus exposition that match the regular expression.
func sumMetric(exposition, series string) float64 {
	matches := regexp.MustCompile(`(?m)^`+series+` (\S+)$`).FindAllStringSubmatch(exposition, -1)
	if len(matches) == 0 {
		log.Fatalf("there is no metric %s", series)
	}

	sum := 0.0
	for _, found := range matches {
		sum += must(strconv.ParseFloat(found[1], 64))
	}
	return sum
}
