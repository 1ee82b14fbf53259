// A client-go informer that prints what happens to ConfigMaps with the label "watched".
package main

import (
	"context"
	"fmt"
	"os"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/runtime"
	informers "k8s.io/client-go/informers/core/v1"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/clientcmd"
)

func report(event string, object any) {
	configMap := object.(*corev1.ConfigMap)
	fmt.Println(event, configMap.Name, configMap.Labels["watched"])
}

func main() {
	config, err := clientcmd.BuildConfigFromFlags("", os.Getenv("KUBECONFIG"))
	runtime.Must(err)
	filter := func(options *metav1.ListOptions) { options.LabelSelector = "watched" }
	informer := informers.NewFilteredConfigMapInformer(kubernetes.NewForConfigOrDie(config), "default", 0, nil, filter)
	_, err = informer.AddEventHandler(cache.ResourceEventHandlerFuncs{
		AddFunc: func(object any) { report("added", object) },
		UpdateFunc: func(old, object any) {
			// A relist reports unchanged objects too.
			if old.(metav1.Object).GetResourceVersion() != object.(metav1.Object).GetResourceVersion() {
				report("updated", object)
			}
		},
		DeleteFunc: func(object any) { report("deleted", object) },
	})
	runtime.Must(err)
	informer.RunWithContext(context.Background())
}
