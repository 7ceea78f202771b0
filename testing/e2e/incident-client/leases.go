package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// lease is a lease that a client tries to keep.
type lease struct {
	id clientv3.LeaseID
	// session is canceled when the client reports that it cannot keep the lease.
	session context.Context
	end     context.CancelCauseFunc
}

func (w *workload) grant(ttl int64) lease {
	var l lease
	l.session, l.end = context.WithCancelCause(context.Background())

	w.record("failed grants", retry(func(ctx context.Context) error {
		response, err := w.admin.Grant(ctx, ttl)
		if err == nil {
			l.id = response.ID
		}
		return err
	}))
	return l
}

// keep renews the lease on its own stream. It goes on after clientv3 has given up, so that a lease
// which the cluster revokes can be told from a response that was merely late.
func (l lease) keep(client *clientv3.Client) {
	for lessor := clientv3.NewLease(client); ; time.Sleep(pollInterval) {
		responses, _ := lessor.KeepAlive(context.Background(), l.id)
		for range responses {
		}
		l.end(errors.New("the keepalive channel was closed"))

		_, err := lessor.KeepAliveOnce(context.Background(), l.id)
		if errors.Is(err, rpctypes.ErrLeaseNotFound) {
			return
		}
	}
}

// checkLeases requires the leases and their sessions to last until the end.
func (w *workload) checkLeases(client string, leases []lease) {
	w.checks = append(w.checks, func() {
		exists := map[clientv3.LeaseID]bool{}
		listErr := retry(func(ctx context.Context) error {
			response, err := w.admin.Leases(ctx)
			if err != nil {
				return err
			}
			for _, status := range response.Leases {
				exists[status.ID] = true
			}
			return nil
		})

		for _, l := range leases {
			err := listErr
			if err == nil && !exists[l.id] {
				err = fmt.Errorf("lease %x is gone", l.id)
			}
			w.record("lost leases: "+client, err)
			w.record("ended sessions: "+client, context.Cause(l.session))
		}
	})
}

// keepLeases keeps one lease per endpoint of each route, and as many with etcdctl.
func (w *workload) keepLeases() {
	for _, r := range []route{w.members, w.proxies} {
		client := r.connect()
		leases := make([]lease, len(r.endpoints))
		for n := range leases {
			leases[n] = w.grant(w.ttl)
			go leases[n].keep(client)
		}
		w.checkLeases(r.name, leases)
	}

	leases := make([]lease, len(w.members.endpoints))
	for n := range leases {
		leases[n] = w.grant(w.ttl)
		w.etcdctl(n, fmt.Sprintf("lease keep-alive %x", leases[n].id), func(string) {}, leases[n].end)
	}
	w.checkLeases("etcdctl", leases)
}

// keepLeasesAt keeps count leases with clients that know only one endpoint.
func (w *workload) keepLeasesAt(endpoint string, count int, ttl int64) {
	clients := make([]*clientv3.Client, 24)
	for n := range clients {
		clients[n] = connect([]string{endpoint})
	}

	// The grants are spread over one period of renewal, so that the renewals are spread too.
	interval := time.Duration(ttl) * time.Second / 3 / time.Duration(count)
	leases := make([]lease, count)
	var granted sync.WaitGroup
	for n := range leases {
		granted.Go(func() {
			time.Sleep(time.Duration(n) * interval)
			leases[n] = w.grant(ttl)
			go leases[n].keep(clients[n%len(clients)])
		})
	}
	granted.Wait()

	w.checkLeases("clientv3 of one member", leases)
}
