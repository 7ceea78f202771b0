package main

import (
	"context"
	"fmt"
	"log"
	"strconv"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/metadata"
	"k8s.io/client-go/tools/cache"
)

type resource struct {
	schema.GroupVersionResource
	etcdPrefix string
}

// observedResources have informers, which run from the first object to the end of the test.
var observedResources = []resource{
	{schema.GroupVersionResource{Version: "v1", Resource: "pods"}, "/registry/pods/"},
	{schema.GroupVersionResource{Version: "v1", Resource: "nodes"}, "/registry/minions/"},
	{schema.GroupVersionResource{Group: "apps", Version: "v1", Resource: "deployments"}, "/registry/deployments/"},
	{schema.GroupVersionResource{Group: "apps", Version: "v1", Resource: "replicasets"}, "/registry/replicasets/"},
	{schema.GroupVersionResource{Group: "discovery.k8s.io", Version: "v1", Resource: "endpointslices"}, "/registry/endpointslices/"},
}

// view maps the `NAMESPACE/NAME` of each object to its resource version, which is the key's revision in etcd.
type view map[string]string

func (v view) add(object metav1.Object) {
	v[cache.MetaObjectToName(object).String()] = object.GetResourceVersion()
}

// verifyViews waits until each informer, a fresh list and etcd's keys agree. The API server serves a list from its own
// watch, so only etcd's keys would reveal an event that both have missed.
func verifyViews(etcd *etcdCluster, k *controlPlane, w *workload) {
	lister := must(metadata.NewForConfig(k.config))
	objects := 0

	for _, r := range observedResources {
		waitUntil("all views of "+r.Resource+" agree", func(ctx context.Context) error {
			stored, err := storedView(ctx, etcd, r)
			if err != nil {
				return err
			}
			listed, err := listedView(ctx, lister, r)
			if err != nil {
				return err
			}

			if err := compareViews("the list", listed, stored); err != nil {
				return err
			}
			if err := compareViews("the informer", informerView(w, r), stored); err != nil {
				return err
			}
			objects += len(stored)
			return nil
		})
	}
	log.Printf("the informers, a fresh list and etcd agree on %d objects", objects)
}

func storedView(ctx context.Context, etcd *etcdCluster, r resource) (view, error) {
	response, err := etcd.client.Get(ctx, r.etcdPrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return nil, err
	}

	stored := view{}
	for _, kv := range response.Kvs {
		stored[strings.TrimPrefix(string(kv.Key), r.etcdPrefix)] = strconv.FormatInt(kv.ModRevision, 10)
	}
	return stored, nil
}

func listedView(ctx context.Context, lister metadata.Interface, r resource) (view, error) {
	list, err := lister.Resource(r.GroupVersionResource).List(ctx, metav1.ListOptions{})
	if err != nil {
		return nil, err
	}

	listed := view{}
	for _, object := range list.Items {
		listed.add(&object)
	}
	return listed, nil
}

func informerView(w *workload, r resource) view {
	cached := view{}
	for _, object := range must(w.informers.ForResource(r.GroupVersionResource)).Informer().GetStore().List() {
		cached.add(object.(metav1.Object))
	}
	return cached
}

func compareViews(source string, found, stored view) error {
	if len(stored) == 0 || len(found) != len(stored) {
		return fmt.Errorf("%s has %d objects, and etcd %d", source, len(found), len(stored))
	}
	for name, version := range stored {
		if found[name] != version {
			return fmt.Errorf("%s has %s at version %q, and etcd at %s", source, name, found[name], version)
		}
	}
	return nil
}
