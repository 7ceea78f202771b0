package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"regexp"
	"strings"
	"syscall"
	"time"
)

const shadowMetricsAddress = "127.0.0.1:2400"

// runShadow runs `etcdutl shadow` beside a Go member, during rollouts with leader changes, restarts and defrags.
func runShadow() {
	s := &scenario{etcd: startEtcd(*goEtcdBinary)}
	followed := s.etcd.members[0]
	check(os.Mkdir("snapshots", 0o700))
	check(os.Mkdir("scratch", 0o700))
	s.saveSnapshot("first")

	shadow := spawnEssential("shadow", *etcdutlBinary, []string{
		"shadow", "--data-dir=" + followed.name, "--snapshot=snapshots", "--scratch-dir=scratch",
		"--endpoints=" + followed.clientURL,
		"--cacert=client-ca.crt", "--cert=etcd-client.crt", "--key=etcd-client.key",
		"--hash-interval=10s", "--min-free-disk=0", "--metrics-addr=" + shadowMetricsAddress,
	})
	s.kubernetes = startControlPlane(s.etcd.endpoints())
	s.workload = startWorkload(s.kubernetes)

	restart := func(m *member) {
		m.process.stop(syscall.SIGKILL)
		s.awaitWrites()
		s.etcd.start(m, *goEtcdBinary)
		s.etcd.awaitHealthy()
	}
	s.duringRollout("killing the leader", func() { restart(s.etcd.awaitHealthy()) })
	s.duringRollout("killing the shadow's member, and defragmenting it", func() {
		restart(followed)
		must(s.etcd.client.Defragment(context.Background(), followed.clientURL))
	})

	s.saveSnapshot("second")
	for _, series := range []string{
		`oxetcd_shadow_agreements_total{method="snapshot"}`,
		`oxetcd_shadow_agreements_total{method="hash"}`,
		`oxetcd_shadow_compared_entries_total{kind="Compaction"}`,
	} {
		awaitShadowMetric(series)
	}

	shadow.stop(syscall.SIGTERM)
	log.Printf("the shadow's output:\n%s", must(os.ReadFile("shadow.log")))
	if !shadow.command.ProcessState.Success() {
		log.Fatalf("the shadow has failed: %v", shadow.command.ProcessState)
	}
	log.Print("passed")
}

func (s *scenario) saveSnapshot(name string) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	snapshot := must(s.etcd.client.Snapshot(ctx))
	defer snapshot.Close()

	path := "snapshots/" + name
	check(os.WriteFile(path+".part", must(io.ReadAll(snapshot)), 0o600))
	check(os.Rename(path+".part", path))
}

// awaitShadowMetric waits until a series is above 0, or the shadow has given up.
func awaitShadowMetric(series string) {
	shadow := &member{metricsURL: "http://" + shadowMetricsAddress + "/metrics"}

	waitUntil("the shadow has compared more", func(context.Context) error {
		page := shadow.metrics()
		hasCompared := strings.Contains(page, series) && sumMetric(page, regexp.QuoteMeta(series)) > 0
		if !hasCompared && sumMetric(page, "oxetcd_shadow_waiting_for_snapshot") == 0 {
			return fmt.Errorf("%s is 0", series)
		}
		return nil
	})
}
