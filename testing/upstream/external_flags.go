// Translates the configuration of an in-process member into a command line.

package integration

import (
	"crypto/tls"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"
	"go.etcd.io/etcd/server/v3/features"
)

// addresses are the `host:port` pairs on which a member's process listens.
type addresses struct {
	client, peer, metrics string
}

var portCounter atomic.Int32

// newAddresses needs no check for free ports, because each test has its own network namespace.
func newAddresses() addresses {
	next := func() string { return fmt.Sprintf("127.0.0.1:%d", 11000+portCounter.Add(1)%9000) }
	return addresses{client: next(), peer: next(), metrics: next()}
}

type commandLine []string

// add appends a flag, unless its value is empty or zero, which selects the default.
func (c *commandLine) add(name string, value any) {
	if text := fmt.Sprint(value); text != "" && text != "0" && text != "0s" {
		*c = append(*c, "--"+name+"="+text)
	}
}

// addTLS appends the TLS flags that start with prefix, and returns the scheme for the listener's URL.
func (c *commandLine) addTLS(prefix string, info *transport.TLSInfo) string {
	if info == nil || info.Empty() {
		return "http://"
	}

	c.add(prefix+"cert-file", info.CertFile)
	c.add(prefix+"key-file", info.KeyFile)
	c.add(prefix+"trusted-ca-file", info.TrustedCAFile)
	c.add(prefix+"client-cert-file", info.ClientCertFile)
	c.add(prefix+"client-key-file", info.ClientKeyFile)
	c.add(prefix+"client-cert-auth", info.ClientCertAuth)
	return "https://"
}

// addTLSProtocol appends the flags that etcd has only once for clients and peers.
func (c *commandLine) addTLSProtocol(info *transport.TLSInfo) {
	if info == nil || info.Empty() {
		return
	}

	var suites []string
	for _, id := range info.CipherSuites {
		suites = append(suites, tls.CipherSuiteName(id))
	}
	c.add("cipher-suites", strings.Join(suites, ","))

	versions := map[uint16]string{tls.VersionTLS12: "TLS1.2", tls.VersionTLS13: "TLS1.3"}
	c.add("tls-min-version", versions[info.MinVersion])
	c.add("tls-max-version", versions[info.MaxVersion])
}

func (m *Member) flags(listen addresses) []string {
	var c commandLine
	clientScheme := c.addTLS("", m.ClientTLSInfo)
	peerScheme := c.addTLS("peer-", m.PeerTLSInfo)
	c.addTLSProtocol(m.ClientTLSInfo)
	c.add("listen-client-urls", clientScheme+listen.client)
	c.add("listen-peer-urls", peerScheme+listen.peer)
	c.add("listen-metrics-urls", "http://"+listen.metrics)

	c.add("name", m.Name)
	c.add("data-dir", m.DataDir)
	c.add("advertise-client-urls", m.ClientURLs.String())
	c.add("initial-advertise-peer-urls", m.PeerURLs.String())
	c.add("initial-cluster", m.InitialPeerURLsMap.String())
	c.add("initial-cluster-token", m.InitialClusterToken)
	if !m.NewCluster {
		c.add("initial-cluster-state", "existing")
	}
	c.add("force-new-cluster", m.ForceNewCluster)

	c.add("heartbeat-interval", m.TickMs)
	c.add("election-timeout", int(m.TickMs)*m.ElectionTicks)
	c.add("quota-backend-bytes", m.QuotaBackendBytes)
	c.add("backend-batch-interval", m.BackendBatchInterval)
	c.add("max-txn-ops", m.MaxTxnOps)
	c.add("max-request-bytes", m.MaxRequestBytes)
	c.add("snapshot-count", m.SnapshotCount)
	c.add("snapshot-catchup-entries", m.SnapshotCatchUpEntries)
	c.add("auth-token", m.AuthToken)
	c.add("bcrypt-cost", m.BcryptCost)
	c.add("corrupt-check-time", m.CorruptCheckTime)
	c.add("max-learners", m.MaxLearners)
	c.add("metrics", m.Metrics)
	c.add("strict-reconfig-check", m.StrictReconfigCheck)
	c.add("grpc-keepalive-min-time", m.Given.GRPCKeepAliveMinTime)
	c.add("grpc-keepalive-interval", m.Given.GRPCKeepAliveInterval)
	c.add("grpc-keepalive-timeout", m.Given.GRPCKeepAliveTimeout)
	c.add("watch-progress-notify-interval", m.progressInterval())

	c.add("feature-gates", fmt.Sprintf("InitialCorruptCheck=%v,LeaseCheckpoint=%v,LeaseCheckpointPersist=%v",
		m.InitialCorruptCheck,
		m.ServerFeatureGate.Enabled(features.LeaseCheckpoint),
		m.ServerFeatureGate.Enabled(features.LeaseCheckpointPersist)))
	return c
}

// progressInterval also covers the tests that shorten the interval through a global variable.
func (m *Member) progressInterval() time.Duration {
	global := v3rpc.GetProgressReportInterval()
	if m.WatchProgressNotifyInterval == 0 && global < time.Minute {
		// The variable is returned with jitter.
		return global.Truncate(time.Second)
	}
	return m.WatchProgressNotifyInterval
}
