// Command api measures rates and latencies of any Kubernetes API server, so that its figures compare between implementations.
// It sends raw JSON over mutual TLS and HTTP/1.1, and prints one line of JSON for each operation. tests/benchmarks/figures runs it.
//
//	api --kubeconfig FILE --pids server=PID --ops create,get -c 64 -d 5s
//
// Operations:
//
//	create, get, update   1 KiB ConfigMaps; each client has one connection and one request in flight
//	list                  consistent reads of a namespace with 1,000 objects
//	watch                 200 updates delivered to 1,000 watchers with a connection each
//	bulk                  10,000 ConfigMaps and 5,000 pods that fit no node
//	unbulk                deletes the objects of bulk
//	scrape                the peak of allocated memory during a scrape of /metrics; needs --pids server=PID
//	ready                 time from --t0 to /readyz, and to Ready nodes
//	podlat                pods created and deleted one at a time
//	deploy                a Deployment until all its pods are ready, and until they are gone
//	svc1, svc             one Service or 1,000 until the cluster IP is reachable; must run on a node
//	svcdelete             deletes the Services of svc
//
// On a shared machine, CPU time per request varies less than rates do.
package main

import (
	"flag"
	"log"
	"strings"
	"time"
)

var (
	kubeconfig  = flag.String("kubeconfig", "", "kubeconfig file with inline certificates")
	ops         = flag.String("ops", "create,get,list,update,watch", "comma-separated operations")
	kind        = flag.String("kind", "configmaps", "resource of create, get, list, update and watch: configmaps or pods")
	clients     = flag.Int("c", 64, "concurrent clients of create, get and update")
	listClients = flag.Int("list-c", 16, "concurrent clients of list")
	duration    = flag.Duration("d", 10*time.Second, "duration of create, get, list and update")
	nsPrefix    = flag.String("ns", "bench", "prefix of the namespaces that the operations create")
	podCount    = flag.Int("pods", 20, "number of pods of podlat")
	replicas    = flag.Int("replicas", 50, "number of replicas of deploy")
	repetitions = flag.Int("reps", 10, "number of Services of svc1")
	endpoint    = flag.String("endpoint", "", "local IP:PORT to listen on as the endpoint of svc1 and svc")
	pids        = flag.String("pids", "", "NAME=PID,... of the processes whose CPU time and memory are reported")
	startNanos  = flag.Int64("t0", 0, "start time for ready, in Unix nanoseconds (default: now)")
	readyNodes  = flag.Int("ready-nodes", 1, "number of nodes that ready waits for")
	timeout     = flag.Duration("timeout", 5*time.Minute, "maximum duration of each wait")
	waitAccount = flag.Bool("wait-sa", true, "wait for the default ServiceAccount of a new namespace")
)

var operations = map[string]func(){
	"create":    measureCreate,
	"get":       measureGet,
	"list":      measureList,
	"update":    measureUpdate,
	"watch":     measureWatch,
	"bulk":      measureBulk,
	"unbulk":    deleteBulk,
	"scrape":    measureScrape,
	"ready":     measureReady,
	"podlat":    measurePodLatency,
	"deploy":    measureDeployment,
	"svc1":      measureOneService,
	"svc":       measureManyServices,
	"svcdelete": deleteServices,
}

func main() {
	log.SetFlags(0)
	log.SetPrefix("api: ")
	flag.Parse()
	if flag.NArg() > 0 {
		log.Fatalf("unexpected argument %q", flag.Arg(0))
	}
	if *kubeconfig == "" {
		log.Fatal("--kubeconfig is required")
	}
	if *kind != "configmaps" && *kind != "pods" {
		log.Fatalf("--kind must be configmaps or pods, not %q", *kind)
	}
	for _, count := range []int{*clients, *listClients, *podCount, *replicas, *repetitions} {
		if count < 1 {
			log.Fatal("-c, --list-c, --pods, --replicas and --reps must be at least 1")
		}
	}
	names := strings.Split(*ops, ",")
	for _, name := range names {
		if operations[name] == nil {
			log.Fatalf("unknown operation %q", name)
		}
	}
	parseProcesses(*pids)
	loadKubeconfig(*kubeconfig)
	for _, name := range names {
		operations[name]()
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
