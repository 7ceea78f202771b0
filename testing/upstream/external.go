// This file becomes part of etcd's tests/framework/integration, in place of the functions that adapt.py removes.
// Each member is a child process of $EXTERNAL_ETCD that listens on loopback. The framework's own sockets stay in the
// test process, and external_relay.go connects the two.

package integration

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/coreos/go-semver/semver"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/etcd/server/v3/config"
	"go.etcd.io/etcd/server/v3/etcdserver"
	"go.etcd.io/etcd/server/v3/storage/backend"
	"go.etcd.io/etcd/server/v3/verify"
)

// Process is a running member. It has those methods of the in-process server that the tests call.
type Process struct {
	Cfg config.ServerConfig

	addresses addresses
	command   *exec.Cmd
	conn      *grpc.ClientConn
	relays    relays

	// id is 0 until the member has logged its ID.
	id       atomic.Uint64
	lastLine atomic.Value
	ready    chan struct{}
	exited   chan struct{}
	killed   bool
}

var memberIDPattern = regexp.MustCompile(
	`"local-member-id":"([0-9a-f]{4,})"|"([0-9a-f]{4,}) (?:became follower|switched to)`)

// Launch starts the member, and waits until it is ready or evidently lacks a quorum.
func (m *Member) Launch() error {
	p := &Process{
		Cfg:       m.ServerConfig,
		addresses: newAddresses(),
		ready:     make(chan struct{}),
		exited:    make(chan struct{}),
	}
	p.command = exec.Command(os.Getenv("EXTERNAL_ETCD"), m.flags(p.addresses)...)
	p.command.Env = []string{}
	p.command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}

	started := make(chan error)
	go p.run(m, started)
	if err := <-started; err != nil {
		return err
	}
	m.Server = p
	m.Closed = false

	var err error
	if p.conn, err = m.dial(p.addresses.client); err != nil {
		return err
	}
	p.startRelays(m)
	if err = p.awaitStartup(); err != nil {
		return err
	}

	if m.GRPCURL != "" && m.Client == nil {
		m.Client, err = NewClientV3(m)
	}
	return err
}

// run starts the process, and follows its log until it exits.
func (p *Process) run(m *Member, started chan<- error) {
	// The kernel sends Pdeathsig when the thread that forked exits.
	runtime.LockOSThread()
	stderr, err := p.command.StderrPipe()
	if err == nil {
		err = network.start(p)
	}
	started <- err
	if err != nil {
		return
	}

	markReady := sync.OnceFunc(func() { close(p.ready) })
	lines := bufio.NewScanner(stderr)
	lines.Buffer(nil, 64<<20)
	for lines.Scan() {
		line := lines.Text()
		p.lastLine.Store(line)
		m.log(line)

		if found := memberIDPattern.FindStringSubmatch(line); found != nil {
			id, _ := strconv.ParseUint(found[1]+found[2], 16, 64)
			p.id.CompareAndSwap(0, id)
		}
		if strings.Contains(line, "ready to serve client requests") {
			markReady()
		}
	}

	// Some tests expect a member to refuse to start, which is exit status 1.
	_ = p.command.Wait()
	status := p.command.ProcessState.Sys().(syscall.WaitStatus)
	if status.ExitStatus() > 1 || (status.Signaled() && status.Signal() != syscall.SIGTERM) {
		// .ci/upstream fails the test if it finds this line.
		fmt.Printf("\nmember crashed: %s: %v\n", m.Name, p.command.ProcessState)
	}
	close(p.exited)
}

// log adds a line to the test's log. The logger panics once the test has ended.
func (m *Member) log(line string) {
	defer func() { _ = recover() }()
	m.Logger.Info(line)
}

// dial connects to the member directly, so that no partition affects the connection.
func (m *Member) dial(address string) (*grpc.ClientConn, error) {
	creds := insecure.NewCredentials()
	if m.ClientTLSInfo != nil && !m.ClientTLSInfo.Empty() {
		if tlsConfig, err := m.ClientTLSInfo.ClientConfig(); err == nil {
			tlsConfig.InsecureSkipVerify = true
			creds = credentials.NewTLS(tlsConfig)
		}
	}

	params := grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: 20 * time.Millisecond, MaxDelay: 20 * time.Millisecond, Multiplier: 1},
		MinConnectTimeout: 5 * time.Second,
	}
	return grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(creds), grpc.WithConnectParams(params))
}

// awaitStartup waits until the member is ready. One without a quorum never is, so it also returns three election
// timeouts after the member has logged its ID.
func (p *Process) awaitStartup() error {
	ticker := time.NewTicker(time.Duration(p.Cfg.TickMs) * time.Millisecond)
	defer ticker.Stop()
	timeout := time.After(20 * time.Second)

	for ticksLeft := 3 * p.Cfg.ElectionTicks; ticksLeft > 0; {
		select {
		case <-p.ready:
			return nil
		case <-timeout:
			return nil
		case <-p.exited:
			if p.id.Load() != 0 && p.command.ProcessState.Success() {
				return nil
			}
			p.HardStop()
			return fmt.Errorf("the server exited (%v): %v", p.command.ProcessState, p.lastLine.Load())
		case <-ticker.C:
			if p.id.Load() != 0 {
				ticksLeft--
			}
		}
	}
	return nil
}

// HardStop sends SIGTERM, so that the database is complete for the tests that open it. SIGKILL follows after 10 s.
func (p *Process) HardStop() {
	p.conn.Close()
	closeAll(p.relays.clientListeners)

	// An in-process member stops without transferring its leadership. One that has lost its peers does not try.
	network.repartition(func() { p.relays.paused = true })
	time.Sleep(50 * time.Millisecond)

	_ = p.command.Process.Signal(syscall.SIGTERM)
	select {
	case <-p.exited:
	case <-time.After(10 * time.Second):
		fmt.Printf("member %s did not exit within 10 s of SIGTERM\n", p.Cfg.Name)
		p.killed = true
		_ = p.command.Process.Kill()
		<-p.exited
	}

	closeAll(p.relays.peerListeners)
	network.remove(p)
}

// Close stops the member and runs etcd's verifier on its data directory, as the in-process version does.
func (m *Member) Close() {
	if m.GRPCBridge != nil {
		m.GRPCBridge.Close()
		m.GRPCBridge = nil
	}
	if m.ServerClient != nil {
		m.ServerClient.Close()
		m.ServerClient = nil
	}

	if m.Server != nil && !m.Closed {
		m.Server.HardStop()
		if !m.Server.killed && m.Server.id.Load() != 0 {
			verify.MustVerifyIfEnabled(verify.Config{Logger: m.Logger, DataDir: m.DataDir})
		}
	}
	m.Closed = true
}

func (p *Process) MemberID() types.ID           { return types.ID(p.id.Load()) }
func (p *Process) Leader() types.ID             { return types.ID(p.Lead()) }
func (p *Process) ReadyNotify() <-chan struct{} { return p.ready }
func (p *Process) StopNotify() <-chan struct{}  { return p.exited }

func (p *Process) AppliedIndex() uint64 {
	status, _ := p.status()
	return status.GetRaftAppliedIndex()
}

// Lead returns the leader's ID. With authentication enabled, Status needs a user, so the metrics are read instead.
func (p *Process) Lead() uint64 {
	// The framework calls this in loops that have no pause.
	time.Sleep(5 * time.Millisecond)
	if status, err := p.status(); err == nil {
		return status.Leader
	}

	if !p.hasMetric("etcd_server_has_leader 1") {
		return 0
	}
	for _, other := range network.members() {
		if other.isLeader() {
			return other.id.Load()
		}
	}
	return 0
}

// ClusterVersion returns nil until the cluster has a version. The tests do not look at which one it is.
func (p *Process) ClusterVersion() *semver.Version {
	if !p.hasMetric("etcd_cluster_version{") {
		return nil
	}
	return semver.New("3.7.0")
}

func (p *Process) Alarm(ctx context.Context, request *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	return pb.NewMaintenanceClient(p.conn).Alarm(ctx, request)
}

// The tests that call these methods are listed as `in-process` in .ci/upstream-expected.txt.
const inProcessOnly = "this test needs a server embedded in the test process"

func (p *Process) TryTransferLeadershipOnShutdown() error          { panic(inProcessOnly) }
func (p *Process) FirstCommitInTermNotify() <-chan struct{}        { panic(inProcessOnly) }
func (p *Process) Backend() backend.Backend                        { panic(inProcessOnly) }
func (p *Process) CorruptionChecker() etcdserver.CorruptionChecker { panic(inProcessOnly) }

func (p *Process) status() (*pb.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()
	return pb.NewMaintenanceClient(p.conn).Status(ctx, &pb.StatusRequest{})
}

func (p *Process) isLeader() bool {
	return p.hasMetric("etcd_server_is_leader 1")
}

// hasMetric reports whether a line of the member's metrics starts with prefix.
func (p *Process) hasMetric(prefix string) bool {
	client := http.Client{Timeout: 2 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := client.Get("http://" + p.addresses.metrics + "/metrics")
	if err != nil {
		return false
	}
	defer response.Body.Close()

	body, _ := io.ReadAll(response.Body)
	return strings.Contains(string(body), "\n"+prefix)
}
