package main

import (
	"context"
	"os"
	"path/filepath"
	"strings"

	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"
)

const kubeconfig = `
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://127.0.0.1:6443", certificate-authority: kubernetes-ca.crt}}]
users: [{name: test, user: {token: secret}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
current-context: test
`

type controlPlane struct {
	config *rest.Config
	client *kubernetes.Clientset

	controllerManager, scheduler *service
	// kwok stands in for the kubelets.
	kwok *service
}

func startControlPlane(etcdEndpoints []string) *controlPlane {
	check(os.WriteFile("kubeconfig", []byte(kubeconfig), 0o600))
	check(os.WriteFile("tokens.csv", []byte("secret,admin,1,system:masters\n"), 0o600))
	startAPIServer(etcdEndpoints)

	config := must(clientcmd.BuildConfigFromFlags("", "kubeconfig"))
	config.ContentType = "application/vnd.kubernetes.protobuf"
	// No client-side rate limit, which would distort the latencies.
	config.QPS = -1

	k := &controlPlane{config: config, client: must(kubernetes.NewForConfig(config))}
	waitUntil("the API server is ready", func(ctx context.Context) error {
		return k.client.RESTClient().Get().AbsPath("/readyz").Do(ctx).Error()
	})

	k.startControllers()
	return k
}

func startAPIServer(etcdEndpoints []string) {
	spawnEssential("kube-apiserver", filepath.Join(*kubernetesDir, "kube-apiserver"), []string{
		"--etcd-servers=" + strings.Join(etcdEndpoints, ","),
		"--etcd-cafile=client-ca.crt", "--etcd-certfile=etcd-client.crt", "--etcd-keyfile=etcd-client.key",
		// The default of five minutes would leave most faults without a compaction.
		"--etcd-compaction-interval=1m",
		"--bind-address=127.0.0.1",
		// An address for documentation (RFC 5737), because a loopback address is refused.
		"--advertise-address=192.0.2.1",
		"--tls-cert-file=apiserver.crt", "--tls-private-key-file=apiserver.key",
		"--token-auth-file=tokens.csv",
		"--service-account-issuer=https://test",
		"--service-account-key-file=apiserver.crt", "--service-account-signing-key-file=apiserver.key",
		"--service-cluster-ip-range=10.96.0.0/16",
	})
}

func (k *controlPlane) startControllers() {
	k.controllerManager = supervise(filepath.Join(*kubernetesDir, "kube-controller-manager"),
		"--kubeconfig=kubeconfig", "--secure-port=0", "--kube-api-qps=50", "--kube-api-burst=100",
		// A restarted kwok waits for its old node leases to expire. The nodes must stay ready until then, because it
		// would never mark their pods as ready again.
		"--node-monitor-grace-period=3m",
		"--root-ca-file=kubernetes-ca.crt", "--service-account-private-key-file=apiserver.key")

	k.scheduler = supervise(filepath.Join(*kubernetesDir, "kube-scheduler"),
		"--kubeconfig=kubeconfig", "--secure-port=0")

	k.kwok = supervise(filepath.Join(*kwokDir, "kwok"),
		"--kubeconfig=kubeconfig", "--config="+filepath.Join(*kwokDir, "stages.yaml"),
		"--manage-all-nodes", "--node-lease-duration-seconds=40", "--node-ip=192.0.2.2", "--cidr=10.0.0.1/16")
}
