package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes"
	"sigs.k8s.io/yaml"
)

const (
	deploymentCount = 10
	namespace       = "default"
)

const nodeManifest = `
metadata:
  name: %[1]s
  labels: {kubernetes.io/hostname: %[1]s, kubernetes.io/os: linux, kubernetes.io/arch: amd64}
status:
  capacity: {cpu: "8", memory: 32Gi, pods: "110"}
  allocatable: {cpu: "8", memory: 32Gi, pods: "110"}
`

const deploymentManifest = `
metadata: {name: %[1]s}
spec:
  replicas: %[2]d
  selector: {matchLabels: {app: %[1]s}}
  template:
    metadata: {labels: {app: %[1]s}}
    spec:
      terminationGracePeriodSeconds: 2
      containers:
      - name: app
        image: %[3]s
        ports: [{containerPort: 8080}]
        resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 256Mi}}
        readinessProbe: {httpGet: {path: /ready, port: 8080}}
`

const serviceManifest = `
metadata: {name: %[1]s}
spec: {selector: {app: %[1]s}, ports: [{port: 8080}]}
`

// workload is a set of Deployments with one pod per node in total, each behind a Service.
type workload struct {
	client    *kubernetes.Clientset
	informers informers.SharedInformerFactory
	// version is the tag of the image that all pods should run.
	version int
}

// startWorkload creates the nodes and the Deployments, and waits until all pods are ready.
func startWorkload(k *controlPlane) *workload {
	w := &workload{client: k.client, informers: informers.NewSharedInformerFactory(k.client, 0)}
	for _, resource := range observedResources {
		must(w.informers.ForResource(resource.GroupVersionResource))
	}
	w.informers.Start(nil)

	log.Printf("creating %d nodes and as many pods", *nodeCount)
	for n := range *nodeCount {
		create[corev1.Node](w.client.CoreV1().Nodes().Create, nodeManifest, fmt.Sprintf("node-%d", n))
	}
	for n := range deploymentCount {
		name := deploymentName(n)
		replicas := *nodeCount / deploymentCount
		create[appsv1.Deployment](w.client.AppsV1().Deployments(namespace).Create, deploymentManifest, name, replicas, w.image())
		create[corev1.Service](w.client.CoreV1().Services(namespace).Create, serviceManifest, name)
	}

	w.awaitConvergence()
	return w
}

func create[T any](call func(context.Context, *T, metav1.CreateOptions) (*T, error), manifest string, args ...any) {
	object := new(T)
	check(yaml.UnmarshalStrict(fmt.Appendf(nil, manifest, args...), object))

	waitUntil("an object is created", func(ctx context.Context) error {
		_, err := call(ctx, object, metav1.CreateOptions{})
		// An attempt that timed out may have succeeded.
		if apierrors.IsAlreadyExists(err) {
			return nil
		}
		return err
	})
}

func deploymentName(n int) string { return fmt.Sprintf("app-%d", n) }

func (w *workload) image() string { return fmt.Sprintf("registry.example/app:%d", w.version) }

// startRollout gives every Deployment a new image, and waits until the first pod runs it.
func (w *workload) startRollout() {
	w.version++
	patch := fmt.Appendf(nil, `[{"op":"replace","path":"/spec/template/spec/containers/0/image","value":%q}]`, w.image())

	deployments := w.client.AppsV1().Deployments(namespace)
	for n := range deploymentCount {
		waitUntil("a Deployment is updated", func(ctx context.Context) error {
			_, err := deployments.Patch(ctx, deploymentName(n), types.JSONPatchType, patch, metav1.PatchOptions{})
			return err
		})
	}

	waitUntil("the rollout has started", func(context.Context) error {
		if updated, _ := w.countPods(); updated == 0 {
			return errors.New("no pod runs the new image")
		}
		return nil
	})
}

// countPods returns the number of pods that run the current image, and of all pods.
func (w *workload) countPods() (updated, total int) {
	pods := must(w.informers.Core().V1().Pods().Lister().List(labels.Everything()))
	for _, pod := range pods {
		if pod.Spec.Containers[0].Image == w.image() && pod.Status.Phase == corev1.PodRunning {
			updated++
		}
	}
	return updated, len(pods)
}

// convergence returns nil if the rollout is complete, and otherwise what is missing.
func (w *workload) convergence() error {
	if updated, total := w.countPods(); updated != *nodeCount || total != *nodeCount {
		return fmt.Errorf("%d of %d pods run %s", updated, total, w.image())
	}

	for _, deployment := range must(w.informers.Apps().V1().Deployments().Lister().List(labels.Everything())) {
		wanted, status := *deployment.Spec.Replicas, deployment.Status
		isCurrent := status.ObservedGeneration == deployment.Generation
		if !isCurrent || status.Replicas != wanted || status.UpdatedReplicas != wanted || status.AvailableReplicas != wanted {
			return fmt.Errorf("%s has the status %v", deployment.Name, status)
		}
	}
	return nil
}

func (w *workload) awaitConvergence() {
	started := time.Now()
	waitUntil("the rollout has converged", func(context.Context) error { return w.convergence() })
	log.Printf("all pods run %s after %v", w.image(), time.Since(started).Round(time.Second))
}

func (w *workload) rollOutRepeatedly() {
	for range measuredRollouts {
		w.startRollout()
		w.awaitConvergence()
	}
}
