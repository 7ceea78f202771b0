package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"
)

type scenario struct {
	etcd       *etcdCluster
	kubernetes *controlPlane
	workload   *workload
	backupURL  string
}

// runFaults injects each fault during a rollout. The API server and the informers are never restarted.
func runFaults() {
	s := &scenario{etcd: startEtcd(*goEtcdBinary), backupURL: "file://" + must(filepath.Abs("backup"))}
	check(os.Mkdir("backup", 0o700))
	s.kubernetes = startControlPlane(s.etcd.endpoints())
	s.workload = startWorkload(s.kubernetes)

	s.duringRollout("migrating from Go etcd", s.migrate)
	s.duringRollout("killing the leader", s.killLeader)
	s.duringRollout("losing the leader's disk", s.loseDisk)
	s.duringRollout("restoring an earlier state from the backup", s.restore)
	s.duringRollout("restoring a snapshot with etcdutl", s.restoreSnapshot)
	s.duringRollout("wiping a member beside one that lags, with default flags", s.wipeBesideLagging)
	log.Print("passed")
}

func (s *scenario) duringRollout(title string, fault func()) {
	s.workload.startRollout()
	missing := s.workload.convergence()
	if missing == nil {
		log.Fatal("the rollout ended before the fault began; use more nodes")
	}

	log.Printf("%s, while %v", title, missing)
	s.writeMarker(title)
	fault()
	s.verifyMarker(title, true)

	// Unlike a kubelet, kwok does not retry a request that failed during the fault. A restart makes it list its pods.
	s.kubernetes.kwok.restart()
	stalled := retry(func(context.Context) error { return s.workload.convergence() })

	// Compare the views first, because a lost watch event would also stall the rollout.
	verifyViews(s.etcd, s.kubernetes, s.workload)
	if stalled != nil {
		log.Fatalf("the rollout has stalled, although the informers have every change: %v", stalled)
	}
	s.etcd.verifyHashes()
}

// writeMarker writes a key that no controller would write again if it were lost.
func (s *scenario) writeMarker(name string) {
	waitUntil("a marker is written", func(ctx context.Context) error {
		_, err := s.etcd.client.Put(ctx, "/markers/"+name, "")
		return err
	})
}

func (s *scenario) verifyMarker(name string, shouldExist bool) {
	waitUntil("a marker is read", func(ctx context.Context) error {
		response, err := s.etcd.client.Get(ctx, "/markers/"+name)
		if err == nil && (response.Count == 1) != shouldExist {
			log.Fatalf("found %d markers %q", response.Count, name)
		}
		return err
	})
}

func (s *scenario) startOxetcd(m *member, extraFlags ...string) {
	s.etcd.start(m, *etcdBinary, append(extraFlags, "--autopilot", "--backup-interval=1s", "--backup-url="+s.backupURL)...)
}

func (s *scenario) migrate() {
	for _, m := range s.etcd.members {
		m.process.stop(syscall.SIGTERM)
		s.startOxetcd(m)
		s.etcd.awaitHealthy()
	}
}

func (s *scenario) killLeader() {
	leader := s.etcd.awaitHealthy()
	leader.process.stop(syscall.SIGKILL)
	s.awaitWrites()

	s.startOxetcd(leader)
	s.etcd.awaitHealthy()
}

func (s *scenario) loseDisk() {
	leader := s.etcd.awaitHealthy()
	leader.process.stop(syscall.SIGKILL)
	check(os.RemoveAll(leader.name))

	s.startOxetcd(leader)
	s.etcd.awaitHealthy()
}

// restore rolls the cluster back to a revision after which the API server and the informers have seen more changes.
func (s *scenario) restore() {
	target := s.etcd.revision()
	s.writeMarker("rolled back")
	s.awaitWrites()
	s.awaitBackup(s.etcd.revision())
	log.Printf("rolling back from revision %d to %d", s.etcd.revision(), target)

	for _, m := range s.etcd.members {
		m.process.stop(syscall.SIGKILL)
		check(os.RemoveAll(m.name))
	}
	for _, m := range s.etcd.members {
		s.startOxetcd(m, "--restore-url="+s.backupURL, fmt.Sprintf("--restore-to=%d", target))
	}
	s.resumeAfterRestore()
}

// restoreSnapshot follows the runbook for a snapshot file, which raises the revision past all that clients have seen.
func (s *scenario) restoreSnapshot() {
	check(os.Mkdir("snapshots", 0o700))
	s.saveSnapshot("old.db")
	s.writeMarker("rolled back")
	s.awaitWrites()

	for _, m := range s.etcd.members {
		m.process.stop(syscall.SIGKILL)
		check(os.RemoveAll(m.name))
	}
	for _, m := range s.etcd.members {
		restore := exec.Command(*etcdutlBinary, "snapshot", "restore", "snapshots/old.db",
			"--bump-revision=1000000000", "--mark-compacted", "--name="+m.name, "--data-dir="+m.name,
			"--initial-cluster="+s.etcd.initialCluster(), "--initial-advertise-peer-urls="+m.peerURL)
		if output, err := restore.CombinedOutput(); err != nil {
			log.Fatalf("failed to restore %s: %v\n%s", m.name, err, output)
		}
		s.etcd.start(m, *etcdBinary)
	}
	s.resumeAfterRestore()
}

// wipeBesideLagging starts a member without its data beside one that has missed writes. The two must wait for the third.
func (s *scenario) wipeBesideLagging() {
	intact, wiped, lagging := s.etcd.members[0], s.etcd.members[1], s.etcd.members[2]
	lagging.process.stop(syscall.SIGTERM)
	s.writeMarker("missed")
	s.awaitWrites()

	intact.process.stop(syscall.SIGKILL)
	wiped.process.stop(syscall.SIGKILL)
	check(os.RemoveAll(wiped.name))
	s.etcd.start(lagging, *etcdBinary)
	lagging.awaitMetric("etcd_server_has_leader", 0)
	s.etcd.start(wiped, *etcdBinary, "--initial-cluster-state=existing")
	wiped.awaitMetric("oxetcd_waiting_for_entries", 1)

	s.etcd.start(intact, *etcdBinary)
	s.etcd.awaitHealthy()
	s.verifyMarker("missed", true)
}

func (s *scenario) resumeAfterRestore() {
	s.etcd.awaitHealthy()
	s.verifyMarker("rolled back", false)

	// As Kubernetes' guide to restoring etcd says. A controller would wait for minutes for pods that it has created
	// and that no longer exist.
	s.kubernetes.controllerManager.restart()
	s.kubernetes.scheduler.restart()
}

// awaitWrites waits until Kubernetes has made 300 more writes.
func (s *scenario) awaitWrites() {
	started := time.Now()
	wanted := s.etcd.revision() + 300
	waitUntil("Kubernetes writes to etcd", func(context.Context) error {
		if revision := s.etcd.revision(); revision < wanted {
			return fmt.Errorf("the revision is %d, not %d", revision, wanted)
		}
		return nil
	})
	log.Printf("300 writes took %v", time.Since(started).Round(100*time.Millisecond))
}

func (s *scenario) awaitBackup(revision int64) {
	waitUntil("the backup has the revision", func(context.Context) error {
		backedUp := sumMetric(s.etcd.awaitHealthy().metrics(), "oxetcd_backup_restorable_revision")
		if int64(backedUp) < revision {
			return fmt.Errorf("it ends at %.0f, before %d", backedUp, revision)
		}
		return nil
	})
}
