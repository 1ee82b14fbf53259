package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand"
	"os"
	"regexp"
	"runtime/debug"
	"sort"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	podsPerNode             = 30
	podsPerDeployment       = 30
	deploymentsPerNamespace = 100
	// Pods that may be on their way to Running at once.
	startingMax = 1500
	// Pods that wait for the scheduler at once. Nodes count them and report no status.
	backlogPrefix = "waiting-"
	backlog       = 5000
	leaseInterval = 10 * time.Second
	leases        = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
)

// hollowNode does what a kubelet does to the API, over a connection of its own: it registers, renews its lease, watches its pods
// and reports them Running.
func hollowNode(index int, running *atomic.Int64) {
	name := fmt.Sprint("hollow-", index)
	c := newClient(index, name)
	c.ensure("POST", "/api/v1/nodes", fmt.Sprintf(`{"metadata":{"name":%[1]q,"labels":{"kubernetes.io/hostname":%[1]q}},"status":{
		"capacity":{"cpu":"8","memory":"32Gi","pods":"110"},"conditions":[{"type":"Ready","status":"True"}],
		"images":[{"names":["coracle.local/hello:latest"],"sizeBytes":50000000}]}}`, name))
	c.ensure("POST", leases, fmt.Sprintf(`{"metadata":{"name":%[1]q},"spec":{"holderIdentity":%[1]q,"leaseDurationSeconds":40}}`, name))
	go func() {
		for time.Sleep(time.Duration(rand.Int63n(int64(leaseInterval)))); ; time.Sleep(leaseInterval) {
			c.ensure("PATCH", leases+"/"+name, time.Now().UTC().Format(`{"spec":{"renewTime":"2006-01-02T15:04:05.000000Z"}}`))
		}
	}()
	started := map[string]bool{}
	go c.watch("/api/v1/pods?fieldSelector=spec.nodeName="+name, func(pod object) {
		if path := "/api/v1/namespaces/" + pod.Metadata.Namespace + "/pods/" + pod.Metadata.Name; !started[path] {
			started[path] = true
			if !strings.HasPrefix(pod.Metadata.Name, backlogPrefix) {
				c.ensure("PATCH", path+"/status", `{"status":{"phase":"Running","conditions":[{"type":"Ready","status":"True"}]}}`)
			}
			running.Add(1)
		}
	})
}

func row(what, format string, values ...any) {
	fmt.Printf("| %-52s | %s |\n", what, fmt.Sprintf(format, values...))
}

// phase prints how long work takes, and processor time and memory of each server.
func phase(what string, work func()) time.Duration {
	servers, begin := hosts("s"), time.Now()
	cpu, memory := make([]float64, len(servers)), make([]float64, len(servers))
	for i, server := range servers {
		cpu[i] = server.cpuSeconds()
	}
	work()
	for i, server := range servers {
		cpu[i], memory[i] = server.cpuSeconds()-cpu[i], server.residentMiB()
	}
	took := time.Since(begin)
	row(what, "%.1f s; CPU %.1f s; memory %.0f MiB", took.Seconds(), cpu, memory)
	return took
}

// latency repeats a request while more says so, and prints its percentiles. Retries count as latency.
func latency(what string, more func(n int) bool, request func(n int)) {
	var all []float64
	for n := 0; n == 0 || more(n); n++ {
		begin := time.Now()
		request(n)
		all = append(all, time.Since(begin).Seconds()*1000)
		time.Sleep(20 * time.Millisecond)
	}
	sort.Float64s(all)
	row(what, "p50 %.1f ms, p99 %.1f ms of %d", all[len(all)/2], all[len(all)*99/100], len(all))
}

func awaitPods(running *atomic.Int64, count int64) {
	must(0, retry(5*time.Minute, 10*time.Millisecond, func() error {
		if running.Load() < count {
			return fmt.Errorf("%d of %d pods run", running.Load(), count)
		}
		return nil
	}))
}

func startPods(admin *client, pods int64, running *atomic.Int64) {
	begin := time.Now()
	for i := int64(0); i*podsPerDeployment < pods; i++ {
		namespace := fmt.Sprint("scale-", i/deploymentsPerNamespace)
		if i%deploymentsPerNamespace == 0 {
			admin.ensure("POST", "/api/v1/namespaces", fmt.Sprintf(`{"metadata":{"name":%q}}`, namespace))
		}
		if i%500 == 499 {
			log.Printf("  %d pods run after %.0f s", running.Load(), time.Since(begin).Seconds())
		}
		awaitPods(running, i*podsPerDeployment-startingMax)
		admin.ensure("POST", "/apis/apps/v1/namespaces/"+namespace+"/deployments", deployment(fmt.Sprint("d", i), podsPerDeployment))
	}
	awaitPods(running, pods)
}

func probe(n int) string { return fmt.Sprintf(`{"metadata":{"name":"probe"},"data":{"n":"%d"}}`, n) }

func scale(nodes int) {
	// The hollow nodes take their processor time from the servers.
	debug.SetGCPercent(400)
	admin, pods := newClient(0, ""), int64(nodes*podsPerNode)
	var running atomic.Int64
	admin.ensure("POST", configMaps, probe(-1))
	fmt.Println("| measurement | result |\n| --- | --- |")
	phase(fmt.Sprintf("%d nodes register", nodes), func() { parallel(nodes, 16, func(i int) { hollowNode(i, &running) }) })

	starting := func(int) bool { return running.Load() < pods }
	go latency("update of one object while pods start", starting, func(n int) { admin.ensure("PUT", configMaps+"/probe", probe(n)) })
	go latency("get of one object while pods start", starting, func(int) { admin.ensure("GET", "/api/v1/nodes/hollow-0", "") })
	took := phase(fmt.Sprintf("%d pods created, scheduled and Running", pods), func() { startPods(admin, pods, &running) })
	row("pods a second", "%.0f", float64(pods)/took.Seconds())
	phase("at rest", func() { time.Sleep(2 * leaseInterval) })
	for _, list := range []struct {
		what, path string
		times      int
	}{
		{"the pods of a node", "pods?fieldSelector=spec.nodeName=hollow-0", 20},
		{"the pods of a namespace", "namespaces/scale-0/pods", 10},
		{"all nodes", "nodes", 10},
		{"all pods", "pods", 3},
	} {
		latency("list of "+list.what, func(n int) bool { return n < list.times }, func(int) { admin.ensure("GET", "/api/v1/"+list.path, "") })
	}
	scheduleBacklog(admin, &running)
	if len(hosts("s")) >= 3 {
		loseLeader(admin, &running)
		printTakeover()
	}
	// This comes last because a scrape starts a diagnosis, which would slow the next measurement.
	printComponents()
}

// printComponents prints where the memory of each server is. Older releases have no such metric.
func printComponents() {
	gauge := regexp.MustCompile(`(?m)^coracle_memory_bytes\{component="(.*)"\} (.*)$`)
	leading := must(leader())
	for i, server := range hosts("s") {
		row(fmt.Sprintf("memory of %s", server), "%.0f MiB; peak %.0f MiB", server.residentMiB(), server.number("status", "VmHWM")/1024)
		body := must(newClient(i, "").open("GET", "/metrics", ""))
		var parts []string
		for _, match := range gauge.FindAllStringSubmatch(string(must(io.ReadAll(body))), -1) {
			parts = append(parts, fmt.Sprintf("%s %.0f", match[1], must(strconv.ParseFloat(match[2], 64))/(1<<20)))
		}
		body.Close()
		role := "follower"
		if server == leading {
			role = "leader"
		}
		row(fmt.Sprintf("MiB by component on %s (%s)", server, role), "%s", strings.Join(parts, ", "))
	}
}

// printTakeover prints what the servers have logged about their caches. A leader that loses its lease restarts its controllers.
func printTakeover() {
	change := regexp.MustCompile(`(?m)^.*(standby caches|this server no longer leads).*$`)
	for _, server := range hosts("s") {
		for _, line := range change.FindAll(must(os.ReadFile(*dir+"/"+string(server)+"/log")), -1) {
			log.Printf("  %s: %s", server, line)
		}
	}
}

// scheduleBacklog measures the scheduler without controllers and status updates: pods wait for one claim, which then appears.
func scheduleBacklog(admin *client, running *atomic.Int64) {
	const namespace = "/api/v1/namespaces/default"
	all := running.Load() + backlog
	admin.ensure("POST", "/api/v1/persistentvolumes", `{"metadata":{"name":"shared"},"spec":{"accessModes":["ReadOnlyMany"],
		"capacity":{"storage":"1Gi"},"hostPath":{"path":"/srv"},"claimRef":{"namespace":"default","name":"shared"}}}`)
	parallel(backlog, 16, func(i int) {
		admin.ensure("POST", namespace+"/pods", fmt.Sprintf(`{"metadata":{"name":"%s%d"},"spec":{
			"containers":[{"name":"c","image":"coracle.local/hello","resources":{"requests":{"cpu":"10m"}}}],
			"volumes":[{"name":"v","persistentVolumeClaim":{"claimName":"shared"}}]}}`, backlogPrefix, i))
	})
	time.Sleep(2 * time.Second)
	took := phase(fmt.Sprintf("%d waiting pods scheduled and seen by their nodes", backlog), func() {
		admin.ensure("POST", namespace+"/persistentvolumeclaims", `{"metadata":{"name":"shared","annotations":{"pv.kubernetes.io/bind-completed":"yes"}},
			"spec":{"accessModes":["ReadOnlyMany"],"resources":{"requests":{"storage":"1Gi"}},"storageClassName":"","volumeName":"shared"}}`)
		awaitPods(running, all)
	})
	row("pods scheduled a second", "%.0f", backlog/took.Seconds())
}

func killLeader(pid int) {
	admin := newClient(0, "")
	admin.ensure("GET", configMaps+"/probe", "")
	must(0, syscall.Kill(pid, syscall.SIGKILL))
	begin := time.Now()
	must(0, retry(time.Minute, 10*time.Millisecond, func() error { return admin.call("PUT", configMaps+"/probe", probe(-2)) }))
	row("kill of the leader to the next accepted write", "%.2f s", time.Since(begin).Seconds())
	const pods = "/api/v1/namespaces/default/pods"
	admin.ensure("POST", pods, `{"metadata":{"name":"first"},"spec":{"containers":[{"name":"c","image":"coracle.local/hello"}]}}`)
	admin.ensure("POST", deployments, deployment("after-failover", 1))
	must(0, retry(50*time.Second, 20*time.Millisecond, func() error { return checkScheduled(admin, pods+"/first") }))
	row("kill of the leader to the first scheduled pod", "%.2f s", time.Since(begin).Seconds())
}

// checkScheduled fails while the pod has no node.
func checkScheduled(c *client, path string) error {
	body, err := c.open("GET", path, "")
	if err != nil {
		return err
	}
	defer body.Close()
	var pod struct{ Spec struct{ NodeName string } }
	if err := json.NewDecoder(body).Decode(&pod); err != nil {
		return err
	}
	if pod.Spec.NodeName == "" {
		return errors.New("the pod is not scheduled")
	}
	return nil
}

func loseLeader(admin *client, running *atomic.Int64) {
	lost, pods := must(leader()), running.Load()
	write := func(n int) { admin.ensure("PUT", configMaps+"/probe", probe(n)) }
	begin := time.Now()
	// In this process the client would wait for the handshakes of all hollow nodes that reconnect.
	fmt.Println(must(run(nil, os.Args[0], "-dir", *dir, "kill-leader", fmt.Sprint(lost.pid()))))
	// The first pod and that of the Deployment.
	pods += 2
	isLoading := func(int) bool { return running.Load() < pods && time.Since(begin) < 5*time.Minute }
	latency("update of one object while the new leader loads", isLoading, write)
	awaitPods(running, pods)
	row("kill of the leader to a new Deployment's pod Running", "%.1f s", time.Since(begin).Seconds())

	must(run(nil, "tests/hosts", "start", *dir, string(lost)))
	begin = time.Now()
	node := newClient(0, "hollow-0")
	node.servers = node.servers[lost[1]-'1':][:1]
	must(0, retry(5*time.Minute, 100*time.Millisecond, func() error { return node.call("GET", leases+"/hollow-0", "") }))
	row("start of the killed server to its answer to a node", "%.1f s", time.Since(begin).Seconds())
}
