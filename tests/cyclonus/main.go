// Prints every step of every case of the cyclonus generator as a line of JSON: the objects that exist, and the connections that
// cyclonus expects to be allowed. agent/network/src/tests/cyclonus.rs replays them with real packets: `tests/run network-policy`.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/mattfenwick/cyclonus/pkg/generator"
	"github.com/mattfenwick/cyclonus/pkg/matcher"
	core "k8s.io/api/core/v1"
	networking "k8s.io/api/networking/v1"
)

type labels = map[string]string

type pod struct {
	// Pods are numbered as they first appear, and alternate between two nodes.
	Number              int
	Namespace, Name, IP string
	Labels              labels
}

type world struct {
	Case       string
	Namespaces map[string]labels
	Pods       map[string]*pod
	Policies   map[string]*networking.NetworkPolicy
	// "source destination protocol port"
	Allowed []string
	// The format of an address, given node and host number.
	address string
}

var namespaces = []string{"x", "y", "z"}
var numbers = map[string]int{}

func newWorld(address string) *world {
	w := &world{
		Namespaces: map[string]labels{},
		Pods:       map[string]*pod{},
		Policies:   map[string]*networking.NetworkPolicy{},
		address:    address,
	}
	for _, namespace := range namespaces {
		w.setNamespace(namespace, labels{"ns": namespace})
		for _, name := range []string{"a", "b", "c"} {
			w.setPod(namespace, name, labels{"pod": name})
		}
	}
	return w
}

func (w *world) setNamespace(name string, own labels) {
	w.Namespaces[name] = labels{core.LabelMetadataName: name}
	maps.Copy(w.Namespaces[name], own)
}

func (w *world) setPod(namespace, name string, own labels) {
	key := namespace + "/" + name
	n, known := numbers[key]
	if !known {
		n = len(numbers)
		numbers[key] = n
	}
	w.Pods[key] = &pod{n, namespace, name, fmt.Sprintf(w.address, 1+n%2, 2+n/2), own}
}

func (w *world) setPolicy(policy *networking.NetworkPolicy) {
	w.Policies[policy.Namespace+"/"+policy.Name] = policy
}

func (w *world) apply(a *generator.Action) {
	switch {
	case a.CreatePolicy != nil:
		w.setPolicy(a.CreatePolicy.Policy)
	case a.UpdatePolicy != nil:
		w.setPolicy(a.UpdatePolicy.Policy)
	case a.DeletePolicy != nil:
		delete(w.Policies, a.DeletePolicy.Namespace+"/"+a.DeletePolicy.Name)
	case a.CreateNamespace != nil:
		w.setNamespace(a.CreateNamespace.Namespace, a.CreateNamespace.Labels)
	case a.SetNamespaceLabels != nil:
		w.setNamespace(a.SetNamespaceLabels.Namespace, a.SetNamespaceLabels.Labels)
	case a.DeleteNamespace != nil:
		delete(w.Namespaces, a.DeleteNamespace.Namespace)
		maps.DeleteFunc(w.Pods, func(_ string, p *pod) bool { return p.Namespace == a.DeleteNamespace.Namespace })
	case a.CreatePod != nil:
		w.setPod(a.CreatePod.Namespace, a.CreatePod.Pod, a.CreatePod.Labels)
	case a.SetPodLabels != nil:
		w.setPod(a.SetPodLabels.Namespace, a.SetPodLabels.Pod, a.SetPodLabels.Labels)
	case a.DeletePod != nil:
		delete(w.Pods, a.DeletePod.Namespace+"/"+a.DeletePod.Pod)
	default:
		log.Fatalf("%s: unknown action %+v", w.Case, a)
	}
}

func (w *world) peer(p *pod) *matcher.TrafficPeer {
	internal := matcher.InternalPeer{PodLabels: p.Labels, NamespaceLabels: w.Namespaces[p.Namespace], Namespace: p.Namespace}
	return &matcher.TrafficPeer{Internal: &internal, IP: p.IP}
}

func (w *world) evaluate() {
	policy := matcher.BuildNetworkPolicies(true, slices.Collect(maps.Values(w.Policies)))
	w.Allowed = []string{}
	for _, from := range w.Pods {
		for _, to := range w.Pods {
			for _, protocol := range []core.Protocol{core.ProtocolTCP, core.ProtocolUDP, core.ProtocolSCTP} {
				for _, port := range []int{80, 81} {
					traffic := matcher.Traffic{
						Source: w.peer(from), Destination: w.peer(to), Protocol: protocol, ResolvedPort: port,
						ResolvedPortName: strings.ToLower(fmt.Sprintf("serve-%d-%s", port, protocol)),
					}
					if from != to && policy.IsTrafficAllowed(&traffic).IsAllowed() {
						w.Allowed = append(w.Allowed, fmt.Sprintf("%s %s %s %d", from.IP, to.IP, protocol, port))
					}
				}
			}
		}
	}
}

func main() {
	out := json.NewEncoder(os.Stdout)
	for _, address := range []string{"10.42.%d.%d", "fd42:0:0:%d::%x"} {
		cases := generator.NewTestCaseGenerator(true, newWorld(address).Pods["z/c"].IP, namespaces, nil, nil)
		for n, one := range cases.GenerateAllTestCases() {
			w := newWorld(address)
			w.Case = fmt.Sprintf("%d: %s", n+1, one.Description)
			for _, step := range one.Steps {
				for _, action := range step.Actions {
					w.apply(action)
				}
				w.evaluate()
				if err := out.Encode(w); err != nil {
					log.Fatal(err)
				}
			}
		}
	}
}
