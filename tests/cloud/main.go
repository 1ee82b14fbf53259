// A cloud controller manager: upstream's controllers over a cloud whose instances are files.
//
//	cloud KUBECONFIG FOLDER
//
// FOLDER/NODE holds the InstanceMetadata of that node as JSON. Without the file, the instance does not exist.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log"
	"os"
	"path/filepath"
	"time"

	v1 "k8s.io/api/core/v1"
	"k8s.io/apiserver/pkg/util/feature"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	cloudprovider "k8s.io/cloud-provider"
	"k8s.io/cloud-provider/controllers/node"
	"k8s.io/cloud-provider/controllers/nodelifecycle"
	"k8s.io/cloud-provider/controllers/service"
	"k8s.io/cloud-provider/fake"
	metrics "k8s.io/component-base/metrics/prometheus/controllers"
)

// Upstream's fake provides the load balancers, all at one address.
type cloud struct {
	*fake.Cloud
	folder string
}

func (c cloud) InstancesV2() (cloudprovider.InstancesV2, bool) { return c, true }

func (c cloud) InstanceShutdown(context.Context, *v1.Node) (bool, error) { return false, nil }

func (c cloud) InstanceExists(_ context.Context, node *v1.Node) (bool, error) {
	_, err := os.Stat(filepath.Join(c.folder, node.Name))
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil, err
}

func (c cloud) InstanceMetadata(_ context.Context, node *v1.Node) (*cloudprovider.InstanceMetadata, error) {
	text, err := os.ReadFile(filepath.Join(c.folder, node.Name))
	if err != nil {
		return nil, err
	}
	var metadata cloudprovider.InstanceMetadata
	return &metadata, json.Unmarshal(text, &metadata)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: cloud KUBECONFIG FOLDER")
	}
	ctx := context.Background()
	client := must(kubernetes.NewForConfig(must(clientcmd.BuildConfigFromFlags("", os.Args[1]))))
	provider := cloud{&fake.Cloud{ExternalIP: []byte{203, 0, 113, 80}}, os.Args[2]}
	factory := informers.NewSharedInformerFactory(client, 0)
	nodes, services := factory.Core().V1().Nodes(), factory.Core().V1().Services()
	counters := metrics.NewControllerManagerMetrics("cloud")

	initializer := must(node.NewCloudNodeController(nodes, client, provider, time.Minute, 1, 1))
	lifecycle := must(nodelifecycle.NewCloudNodeLifecycleController(nodes, client, provider, time.Second, 1))
	balancers := must(service.New(provider, client, services, nodes, "test", feature.DefaultFeatureGate))
	factory.Start(ctx.Done())
	go initializer.RunWithContext(ctx, counters)
	go lifecycle.Run(ctx, counters)
	balancers.Run(ctx, 1, counters)
}
