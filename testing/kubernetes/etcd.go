package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os/exec"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

type member struct {
	// name is also that of the data directory.
	name                           string
	clientURL, peerURL, metricsURL string
	process                        *process
}

type etcdCluster struct {
	members []*member
	client  *clientv3.Client
}

func startEtcd(binary string) *etcdCluster {
	c := &etcdCluster{}
	for n := 1; n <= 3; n++ {
		c.members = append(c.members, &member{
			name:       fmt.Sprintf("etcd%d", n),
			clientURL:  fmt.Sprintf("https://127.0.0.1:%d379", n),
			peerURL:    fmt.Sprintf("https://127.0.0.1:%d380", n),
			metricsURL: fmt.Sprintf("http://127.0.0.1:%d381/metrics", n),
		})
	}
	for _, m := range c.members {
		c.start(m, binary)
	}

	c.client = must(clientv3.New(clientv3.Config{Endpoints: c.endpoints(), TLS: etcdClientTLS(), Logger: zap.NewNop()}))
	c.awaitHealthy()
	return c
}

func (c *etcdCluster) initialCluster() string {
	var members []string
	for _, m := range c.members {
		members = append(members, m.name+"="+m.peerURL)
	}
	return strings.Join(members, ",")
}

// start starts a member with the flags that kubeadm gives it, followed by extraFlags.
func (c *etcdCluster) start(m *member, binary string, extraFlags ...string) {
	flags := []string{
		"--name=" + m.name,
		"--data-dir=" + m.name,
		"--initial-cluster=" + c.initialCluster(),
		"--listen-client-urls=" + m.clientURL,
		"--advertise-client-urls=" + m.clientURL,
		"--listen-peer-urls=" + m.peerURL,
		"--initial-advertise-peer-urls=" + m.peerURL,
		"--listen-metrics-urls=" + strings.TrimSuffix(m.metricsURL, "/metrics"),
		"--client-cert-auth", "--trusted-ca-file=client-ca.crt",
		"--cert-file=etcd-server.crt", "--key-file=etcd-server.key",
		"--peer-client-cert-auth", "--peer-trusted-ca-file=peer-ca.crt",
		"--peer-cert-file=etcd-peer.crt", "--peer-key-file=etcd-peer.key",
		"--snapshot-count=10000",
	}
	flags = append(flags, renamedFlags(binary)...)
	m.process = spawnEssential(m.name, binary, append(flags, extraFlags...))
}

// renamedFlags returns the flags whose names changed in etcd 3.6, as the binary knows them.
func renamedFlags(binary string) []string {
	version := must(exec.Command(binary, "--version").Output())
	if strings.HasPrefix(string(version), "etcd Version: 3.5.") {
		return []string{"--experimental-initial-corrupt-check=true", "--experimental-watch-progress-notify-interval=5s"}
	}
	return []string{"--feature-gates=InitialCorruptCheck=true", "--watch-progress-notify-interval=5s"}
}

func (c *etcdCluster) endpoints() []string {
	var endpoints []string
	for _, m := range c.members {
		endpoints = append(endpoints, m.clientURL)
	}
	return endpoints
}

// awaitHealthy waits until all members are voters that have caught up with a leader, and returns that leader.
func (c *etcdCluster) awaitHealthy() (leader *member) {
	waitUntil("all members are healthy", func(ctx context.Context) error {
		leader = nil
		current, err := c.client.Get(ctx, "health")
		if err != nil {
			return err
		}

		for _, m := range c.members {
			status, err := c.client.Status(ctx, m.clientURL)
			if err != nil {
				return fmt.Errorf("%s: %w", m.name, err)
			}
			if status.IsLearner || len(status.Errors) > 0 || status.Header.Revision < current.Header.Revision {
				return fmt.Errorf("%s is not ready: %v", m.name, status)
			}
			if status.Leader == status.Header.MemberId {
				leader = m
			}
		}

		if leader == nil {
			return errors.New("there is no leader")
		}
		return nil
	})
	return leader
}

func (c *etcdCluster) revision() (revision int64) {
	waitUntil("etcd serves a read", func(ctx context.Context) error {
		response, err := c.client.Get(ctx, "health")
		if err == nil {
			revision = response.Header.Revision
		}
		return err
	})
	return revision
}

// verifyHashes fails unless all members have the same keys and history.
func (c *etcdCluster) verifyHashes() {
	var hashes []uint32
	waitUntil("all members hash the same revisions", func(ctx context.Context) error {
		hashes = nil
		var compactRevisions []int64
		revision := c.revision()

		for _, m := range c.members {
			response, err := c.client.HashKV(ctx, m.clientURL, revision)
			if err != nil {
				return err
			}
			hashes = append(hashes, response.Hash)
			compactRevisions = append(compactRevisions, response.CompactRevision)
		}

		if slices.Min(compactRevisions) != slices.Max(compactRevisions) {
			return errors.New("a compaction is under way")
		}
		return nil
	})

	if slices.Min(hashes) != slices.Max(hashes) {
		log.Fatalf("the members have different hashes: %v", hashes)
	}
}

func (m *member) metrics() string {
	response := must(http.Get(m.metricsURL))
	defer response.Body.Close()
	return string(must(io.ReadAll(response.Body)))
}

// awaitMetric waits until the member has started, and the series has the value.
func (m *member) awaitMetric(series string, value float64) {
	waitUntil(fmt.Sprintf("%s of %s is %v", series, m.name, value), func(context.Context) error {
		response, err := http.Get(m.metricsURL)
		if err != nil {
			return err
		}
		defer response.Body.Close()

		if found := sumMetric(string(must(io.ReadAll(response.Body))), series); found != value {
			return fmt.Errorf("it is %v", found)
		}
		return nil
	})
}
