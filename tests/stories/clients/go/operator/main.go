// A controller-runtime operator with leader election: each Greeting owns a ConfigMap with its text.
package main

import (
	"context"
	"fmt"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/runtime"
	"k8s.io/klog/v2"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/controller/controllerutil"
)

const finalizer = "example.com/farewell"

type reconciler struct{ client.Client }

func (r reconciler) Reconcile(ctx context.Context, request ctrl.Request) (ctrl.Result, error) {
	greeting := newGreeting()
	if err := r.Get(ctx, request.NamespacedName, greeting); err != nil {
		return ctrl.Result{}, client.IgnoreNotFound(err)
	}
	if greeting.GetDeletionTimestamp() != nil {
		controllerutil.RemoveFinalizer(greeting, finalizer)
		return ctrl.Result{}, r.Update(ctx, greeting)
	}
	if controllerutil.AddFinalizer(greeting, finalizer) {
		return ctrl.Result{}, r.Update(ctx, greeting)
	}
	return ctrl.Result{}, r.apply(ctx, greeting)
}

func (r reconciler) apply(ctx context.Context, greeting *unstructured.Unstructured) error {
	owned := &corev1.ConfigMap{ObjectMeta: ctrl.ObjectMeta{Namespace: greeting.GetNamespace(), Name: greeting.GetName()}}
	_, err := ctrl.CreateOrUpdate(ctx, r, owned, func() error {
		owned.Data = map[string]string{"text": greeting.Object["text"].(string)}
		return ctrl.SetControllerReference(greeting, owned, r.Scheme())
	})
	if err != nil {
		return err
	}
	status := fmt.Appendf(nil, `{"status": {"observedGeneration": %d}}`, greeting.GetGeneration())
	return r.Status().Patch(ctx, greeting, client.RawPatch(types.MergePatchType, status))
}

func newGreeting() *unstructured.Unstructured {
	return &unstructured.Unstructured{Object: map[string]any{"apiVersion": "example.com/v1", "kind": "Greeting"}}
}

func main() {
	ctrl.SetLogger(klog.Background())
	options := ctrl.Options{LeaderElection: true, LeaderElectionNamespace: "default", LeaderElectionID: "greeter"}
	manager, err := ctrl.NewManager(ctrl.GetConfigOrDie(), options)
	runtime.Must(err)
	controller := ctrl.NewControllerManagedBy(manager).For(newGreeting()).Owns(&corev1.ConfigMap{})
	runtime.Must(controller.Complete(reconciler{manager.GetClient()}))
	runtime.Must(manager.Start(ctrl.SetupSignalHandler()))
}
