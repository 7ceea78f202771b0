package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

const recorderAddress = "127.0.0.1:4379"

// requestKind is a row of the report.
type requestKind struct {
	resource, operation string
}

type tally struct {
	requests, valueBytes int
}

// recorder is a gRPC proxy that counts the requests that pass through it.
type recorder struct {
	upstream *grpc.ClientConn

	mutex   sync.Mutex
	tallies map[requestKind]tally
}

func runRecording() {
	etcd := startEtcd(*etcdBinary)
	r := startRecorder(strings.TrimPrefix(etcd.members[0].clientURL, "https://"))

	k := startControlPlane([]string{"https://" + recorderAddress})
	w := startWorkload(k)
	r.report("from the start until all pods run, per node", float64(*nodeCount))

	time.Sleep(idleDuration)
	r.report("an idle minute, per node and second", float64(*nodeCount)*idleDuration.Seconds())

	w.rollOutRepeatedly()
	r.report("rollouts, per replaced pod", float64(*nodeCount*measuredRollouts))
}

func startRecorder(target string) *recorder {
	r := &recorder{tallies: map[requestKind]tally{}}
	r.upstream = must(grpc.NewClient(target,
		grpc.WithTransportCredentials(credentials.NewTLS(etcdClientTLS())),
		grpc.WithDefaultCallOptions(grpc.ForceCodec(rawCodec{}), grpc.MaxCallRecvMsgSize(1<<30))))

	server := grpc.NewServer(
		grpc.Creds(must(credentials.NewServerTLSFromFile("etcd-server.crt", "etcd-server.key"))),
		grpc.ForceServerCodec(rawCodec{}),
		grpc.UnknownServiceHandler(r.forward))
	go server.Serve(must(net.Listen("tcp", recorderAddress)))
	return r
}

// rawCodec passes messages as *[]byte.
type rawCodec struct{}

func (rawCodec) Name() string                        { return "proto" }
func (rawCodec) Marshal(message any) ([]byte, error) { return *message.(*[]byte), nil }

func (rawCodec) Unmarshal(data []byte, message any) error {
	*message.(*[]byte) = slices.Clone(data)
	return nil
}

// forward relays one call of any kind.
func (r *recorder) forward(_ any, incoming grpc.ServerStream) error {
	fullMethod, _ := grpc.MethodFromServerStream(incoming)
	method := path.Base(fullMethod)
	headers, _ := metadata.FromIncomingContext(incoming.Context())
	ctx := metadata.NewOutgoingContext(incoming.Context(), headers)

	outgoing, err := r.upstream.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, fullMethod)
	if err != nil {
		return err
	}

	// A Txn is counted with its response, which tells whether it had a conflict.
	txnRequest := make(chan []byte, 1)
	go func() {
		defer outgoing.CloseSend()
		for request := []byte(nil); incoming.RecvMsg(&request) == nil; {
			if method == "Txn" {
				txnRequest <- request
			} else {
				r.count(classify(method, request), 0)
			}
			_ = outgoing.SendMsg(&request)
		}
	}()

	for {
		var response []byte
		if err := outgoing.RecvMsg(&response); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}

		if method == "Txn" {
			r.count(classifyTxn(decode(<-txnRequest, &pb.TxnRequest{}), decode(response, &pb.TxnResponse{})))
		}
		if err := incoming.SendMsg(&response); err != nil {
			return err
		}
	}
}

func decode[M proto.Message](encoded []byte, message M) M {
	check(proto.Unmarshal(encoded, message))
	return message
}

func classify(method string, request []byte) requestKind {
	switch method {
	case "Range":
		return classifyRange(decode(request, &pb.RangeRequest{}))
	case "Watch":
		watch := decode(request, &pb.WatchRequest{})
		if watch.GetProgressRequest() != nil {
			return requestKind{"any", "progress request"}
		}
		if watch.GetCreateRequest() != nil {
			return requestKind{"any", "new watch"}
		}
		return requestKind{"any", "canceled watch"}
	default:
		return requestKind{"any", method}
	}
}

func classifyRange(request *pb.RangeRequest) requestKind {
	switch {
	case request.CountOnly:
		return requestKind{"any", "count"}
	case request.KeysOnly:
		return requestKind{"any", "list of keys"}
	case len(request.RangeEnd) > 0:
		return requestKind{"any", "list"}
	case request.Limit == 1:
		return requestKind{resourceOf(request.Key), "read of the revision"}
	default:
		return requestKind{resourceOf(request.Key), "read"}
	}
}

// classifyTxn returns the kind of a write, and the size of its value.
func classifyTxn(request *pb.TxnRequest, response *pb.TxnResponse) (requestKind, int) {
	comparison := request.Compare[0]
	put := request.Success[0].GetRequestPut()
	resource := resourceOf(comparison.Key)

	switch {
	case !response.Succeeded:
		return requestKind{resource, "conflict"}, len(put.GetValue())
	case put == nil:
		return requestKind{resource, "delete"}, 0
	case comparison.GetModRevision() == 0:
		return requestKind{resource, "create"}, len(put.Value)
	default:
		return requestKind{resource, "update"}, len(put.Value)
	}
}

// resourceOf returns `pods` for `/registry/pods/default/name`.
func resourceOf(key []byte) string {
	resource, _, _ := strings.Cut(strings.TrimPrefix(string(key), "/registry/"), "/")
	return resource
}

func (r *recorder) count(kind requestKind, valueBytes int) {
	r.mutex.Lock()
	defer r.mutex.Unlock()

	previous := r.tallies[kind]
	r.tallies[kind] = tally{previous.requests + 1, previous.valueBytes + valueBytes}
}

// report prints the requests since the last report, also divided by `units`.
func (r *recorder) report(title string, units float64) {
	r.mutex.Lock()
	defer r.mutex.Unlock()

	kinds := slices.SortedFunc(maps.Keys(r.tallies), func(a, b requestKind) int {
		return cmp.Or(cmp.Compare(a.resource, b.resource), cmp.Compare(a.operation, b.operation))
	})

	fmt.Printf("\n%s\n%-28s %-22s %9s %9s %12s\n", title, "resource", "operation", "requests", "per unit", "value bytes")
	for _, kind := range kinds {
		t := r.tallies[kind]
		fmt.Printf("%-28s %-22s %9d %9.4f %12d\n",
			kind.resource, kind.operation, t.requests, float64(t.requests)/units, t.valueBytes/t.requests)
	}
	clear(r.tallies)
}
