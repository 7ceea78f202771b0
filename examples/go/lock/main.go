// A lock that protects a resource outside etcd: lock ENDPOINTS NAME STORE TEXT
//
// Acquires the lock NAME, waits for Enter to simulate work, writes TEXT to the file STORE, and
// releases the lock. Prints `locked NAME, token T`, `wrote TEXT` and `unlocked`. If the store
// rejects the write, prints `refused: ...` and exits with code 1.
//
// No lock service can guarantee that holders never overlap. A holder that stalls for longer than
// its lease TTL, for example on a paused machine, resumes without knowing that it lost the lock.
// Every write therefore carries a fencing token that increases with each holder, and the store
// rejects tokens lower than the highest it has seen.
package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"syscall"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// Seconds without a keepalive before the lock is released.
const ttl = 60

// write updates the shared store: a file with the highest token seen on its first line and the text
// on its second. The file represents your database, disk or service. The token check and the write
// must be atomic.
func write(store string, token int64, text string) error {
	file, err := os.OpenFile(store, os.O_RDWR|os.O_CREATE, 0o666)
	if err != nil {
		return err
	}
	defer file.Close()
	// This file lock, held until the file is closed, makes the check and the write atomic. It is
	// unrelated to the etcd lock.
	if err := syscall.Flock(int(file.Fd()), syscall.LOCK_EX); err != nil {
		return err
	}
	var seen int64
	if _, err := fmt.Fscan(file, &seen); err != nil && err != io.EOF {
		return err
	}
	if token < seen {
		return fmt.Errorf("token %d is older than %d", token, seen)
	}
	if err := file.Truncate(0); err != nil {
		return err
	}
	if _, err := file.WriteAt([]byte(fmt.Sprintf("%d\n%s\n", token, text)), 0); err != nil {
		return err
	}
	return file.Sync()
}

// fencingToken returns the create revision of the lock key. It always increases because waiters
// acquire the lock in that order, and clients in every language can read it.
func fencingToken(ctx context.Context, client *clientv3.Client, mutex *concurrency.Mutex) (int64, error) {
	response, err := client.Get(ctx, mutex.Key())
	if err != nil {
		return 0, err
	}
	if len(response.Kvs) == 0 {
		return 0, concurrency.ErrSessionExpired
	}
	return response.Kvs[0].CreateRevision, nil
}

func main() {
	if len(os.Args) != 5 {
		log.Fatal("usage: lock ENDPOINTS NAME STORE TEXT")
	}
	name, store, text := os.Args[2], os.Args[3], os.Args[4]
	ctx := context.Background()
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ",")})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	// The lease is renewed in the background. There is no need to abort if it expires, because the
	// store checks the fencing token.
	session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl))
	if err != nil {
		log.Fatal(err)
	}
	mutex := concurrency.NewMutex(session, name)
	// After an error, the lock key may or may not exist. It is deleted when the session ends, so
	// retry with a new session instead of resending the write.
	if err := mutex.Lock(ctx); err != nil {
		log.Fatal(err)
	}
	token, err := fencingToken(ctx, client, mutex)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("locked %s, token %d\n", name, token)
	// Wait for Enter or EOF.
	_, _ = bufio.NewReader(os.Stdin).ReadString('\n')
	// Checking lock ownership here would not help, because the process could stall right after the
	// check.
	if err := write(store, token, text); err != nil {
		fmt.Println("refused:", err)
		os.Exit(1)
	}
	fmt.Println("wrote", text)
	// If these fail, the lock is released when the lease expires.
	_ = mutex.Unlock(ctx)
	_ = session.Close()
	fmt.Println("unlocked")
}
