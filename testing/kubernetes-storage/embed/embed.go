// Package embed replaces go.etcd.io/etcd/server/v3/embed in Kubernetes' storage tests, which
// .ci/kubernetes-storage runs. It has only the names that those tests use, and starts the server as
// a child process. It needs two environment variables:
//
//	OXETCD_BIN         the server binary
//	OXETCD_SERVER_LOG  the file to which the logs of all servers are appended
package embed

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	readyMessage = "ready to serve client requests"
	startTimeout = time.Minute
)

// Etcd is a server that has become ready.
type Etcd struct {
	Server *Server
}

// Close stops the server.
func (e *Etcd) Close() { e.Server.Stop() }

// Err returns a channel that is closed when the server exits. It first receives an error if the
// test did not stop the server.
func (e *Etcd) Err() <-chan error { return e.Server.errors }

// Server is a server process.
type Server struct {
	command    *exec.Cmd
	dataDir    string
	clientURLs []string
	isStopping atomic.Bool
	ready      chan struct{}
	exited     chan struct{}
	errors     chan error
}

// StartEtcd starts a server and waits until it is ready.
func StartEtcd(config *Config) (*Etcd, error) {
	command := exec.Command(os.Getenv("OXETCD_BIN"), config.flags()...)
	// The caller's ETCD_* variables must not configure the server.
	command.Env = []string{}
	// A test that panics or times out does not stop its server.
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}

	server := &Server{
		command:    command,
		dataDir:    config.Dir,
		clientURLs: urlStrings(config.AdvertiseClientUrls),
		ready:      make(chan struct{}),
		exited:     make(chan struct{}),
		errors:     make(chan error, 1),
	}
	go func() {
		if err := server.run(); err != nil {
			server.errors <- err
		}
		close(server.errors)
		close(server.exited)
	}()

	select {
	case <-server.ready:
		return &Etcd{Server: server}, nil
	case err := <-server.errors:
		return nil, err
	}
}

// run starts the process and waits for it to exit. It returns an error unless Stop was called.
func (s *Server) run() error {
	// Linux sends Pdeathsig when the thread that started the process exits.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()

	log, err := os.OpenFile(os.Getenv("OXETCD_SERVER_LOG"), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644)
	if err != nil {
		return fmt.Errorf("failed to open OXETCD_SERVER_LOG: %w", err)
	}
	defer log.Close()

	stderr, err := s.command.StderrPipe()
	if err != nil {
		return err
	}
	if err := s.command.Start(); err != nil {
		return fmt.Errorf("failed to start OXETCD_BIN: %w", err)
	}

	timeout := time.AfterFunc(startTimeout, func() { s.command.Process.Kill() })
	s.copyLog(log, stderr, sync.OnceFunc(func() {
		timeout.Stop()
		close(s.ready)
	}))

	err = s.command.Wait()
	if s.isStopping.Load() {
		return nil
	}
	return fmt.Errorf("the server in %s exited or was not ready within %v (%v); see %s", s.dataDir, startTimeout, err, log.Name())
}

// copyLog copies the server's log until the server exits. It starts each line with the data
// directory, whose path contains the name of the test.
func (s *Server) copyLog(log io.Writer, stderr io.Reader, onReady func()) {
	reader := bufio.NewReader(stderr)
	for {
		line, err := reader.ReadString('\n')
		if err != nil {
			return
		}

		fmt.Fprintf(log, "%s %s", s.dataDir, line)
		if strings.Contains(line, readyMessage) {
			onReady()
		}
	}
}

// ReadyNotify returns a channel that is closed once the server accepts requests.
func (s *Server) ReadyNotify() <-chan struct{} { return s.ready }

// Cluster returns the server itself, because the tests only call ClientURLs on the result.
func (s *Server) Cluster() *Server { return s }

// ClientURLs returns the advertised client URLs.
func (s *Server) ClientURLs() []string { return s.clientURLs }

// Stop kills the server and waits for it to exit. A graceful shutdown is unnecessary, because the
// tests discard the data.
func (s *Server) Stop() {
	s.isStopping.Store(true)
	s.command.Process.Kill()
	<-s.exited
}
