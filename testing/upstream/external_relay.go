// Relays the framework's sockets to the members' processes byte for byte, and cuts those links for a partition.

package integration

import (
	"io"
	"maps"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/types"
)

// relays is the network state of one member. The network's mutex guards paused and cutPeers.
type relays struct {
	clientListeners []net.Listener
	peerListeners   []net.Listener
	paused          bool
	cutPeers        map[types.ID]bool
}

// link is a relayed connection.
type link struct {
	// from is nil for a client.
	from, to *Process
	incoming net.Conn
}

func (l *link) isCut() bool {
	if l.from == nil {
		return false
	}
	from, to := &l.from.relays, &l.to.relays
	return from.paused || to.paused || to.cutPeers[l.from.MemberID()] || from.cutPeers[l.to.MemberID()]
}

type relayNetwork struct {
	mutex sync.Mutex
	byPID map[int]*Process
	links map[*link]bool
}

var network = relayNetwork{byPID: map[int]*Process{}, links: map[*link]bool{}}

// start starts a member's process, and registers it before any of its connections can be looked up.
func (n *relayNetwork) start(p *Process) error {
	n.mutex.Lock()
	defer n.mutex.Unlock()

	if err := p.command.Start(); err != nil {
		return err
	}
	p.relays.cutPeers = map[types.ID]bool{}
	n.byPID[p.command.Process.Pid] = p
	return nil
}

// remove forgets a member that has exited, and closes the links to it.
func (n *relayNetwork) remove(p *Process) {
	n.mutex.Lock()
	defer n.mutex.Unlock()

	delete(n.byPID, p.command.Process.Pid)
	for l := range n.links {
		if l.to == p {
			l.incoming.Close()
		}
	}
}

func (n *relayNetwork) members() []*Process {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	return slices.Collect(maps.Values(n.byPID))
}

// repartition applies a change, and closes the links that it cuts.
func (n *relayNetwork) repartition(change func()) {
	n.mutex.Lock()
	defer n.mutex.Unlock()

	change()
	for l := range n.links {
		if l.isCut() {
			l.incoming.Close()
		}
	}
}

// addLink registers a connection from the process fromPID, and returns nil if a partition forbids it.
func (n *relayNetwork) addLink(incoming net.Conn, fromPID int, to *Process) *link {
	n.mutex.Lock()
	defer n.mutex.Unlock()

	l := &link{from: n.byPID[fromPID], to: to, incoming: incoming}
	if l.isCut() {
		return nil
	}
	n.links[l] = true
	return l
}

func (n *relayNetwork) removeLink(l *link) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	delete(n.links, l)
}

func (p *Process) CutPeer(id types.ID) { network.repartition(func() { p.relays.cutPeers[id] = true }) }

func (m *Member) RecoverPartition(_ testutil.TB, others ...*Member) {
	network.repartition(func() {
		for _, other := range others {
			delete(m.Server.relays.cutPeers, other.Server.MemberID())
			delete(other.Server.relays.cutPeers, m.Server.MemberID())
		}
	})
}

func (m *Member) Pause()  { network.repartition(func() { m.Server.relays.paused = true }) }
func (m *Member) Resume() { network.repartition(func() { m.Server.relays.paused = false }) }

func (p *Process) startRelays(m *Member) {
	p.relays.peerListeners = slices.Clone(m.PeerListeners)
	p.relays.clientListeners = slices.Clone(m.ClientListeners)
	if m.GRPCListener != nil {
		p.relays.clientListeners = append(p.relays.clientListeners, m.GRPCListener)
	}

	for _, listener := range p.relays.peerListeners {
		go p.accept(listener, p.addresses.peer)
	}
	for _, listener := range p.relays.clientListeners {
		go p.accept(listener, p.addresses.client)
	}
}

func (p *Process) accept(listener net.Listener, target string) {
	for {
		incoming, err := listener.Accept()
		if err != nil {
			return
		}
		go p.relay(incoming, target)
	}
}

func (p *Process) relay(incoming net.Conn, target string) {
	defer incoming.Close()
	l := network.addLink(incoming, remotePID(incoming), p)
	if l == nil {
		return
	}
	defer network.removeLink(l)

	outgoing := l.dial(target)
	if outgoing == nil {
		return
	}
	defer outgoing.Close()

	go func() {
		copyBytes(outgoing, incoming)
		outgoing.Close()
	}()
	copyBytes(incoming, outgoing)
}

// dial connects to a member that may still be starting. It returns nil if the connection is to be refused.
func (l *link) dial(target string) net.Conn {
	for {
		if outgoing, err := net.Dial("tcp", target); err == nil {
			return outgoing
		}

		// Without the relay, a peer that comes before the member listens would be refused too.
		if l.from != nil && l.to.id.Load() == 0 {
			return nil
		}
		select {
		case <-l.to.exited:
			return nil
		case <-time.After(10 * time.Millisecond):
		}
	}
}

// remotePID returns the process at the other end of a Unix socket, or 0.
func remotePID(conn net.Conn) int {
	socket, ok := conn.(*net.UnixConn)
	if !ok {
		return 0
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return 0
	}

	pid := 0
	_ = raw.Control(func(fd uintptr) {
		if creds, err := syscall.GetsockoptUcred(int(fd), syscall.SOL_SOCKET, syscall.SO_PEERCRED); err == nil {
			pid = int(creds.Pid)
		}
	})
	return pid
}

// copyBytes hides the types of the connections, because io.Copy would use splice, and the suite's leak check would
// report its pipes.
func copyBytes(to io.Writer, from io.Reader) {
	_, _ = io.Copy(struct{ io.Writer }{to}, struct{ io.Reader }{from})
}

func closeAll(listeners []net.Listener) {
	for _, listener := range listeners {
		listener.Close()
	}
}
