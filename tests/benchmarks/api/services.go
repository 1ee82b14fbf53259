package main

import (
	"fmt"
	"io"
	"log"
	"net"
	"sync"
	"time"
)

const (
	serviceCount   = 1000
	serviceClients = 16
	// Without a rule for the cluster IP the SYN may be dropped, so a probe must end long before its retransmission.
	dialTimeout   = 40 * time.Millisecond
	readTimeout   = 200 * time.Millisecond
	probeInterval = 5 * time.Millisecond
	// Longer than kube-proxy's minimum sync period, which would otherwise delay the next Service.
	serviceSettleTime = 3 * time.Second
	greeting          = "ok"
)

func endpointSlices(ns string) string {
	return "/apis/discovery.k8s.io/v1/namespaces/" + ns + "/endpointslices"
}

// listen serves the endpoint of all Services until the listener is closed.
func listen() net.Listener {
	if *endpoint == "" {
		log.Fatal("svc1 and svc require --endpoint")
	}
	listener := must(net.Listen("tcp", *endpoint))
	go func() {
		for connection, err := listener.Accept(); err == nil; connection, err = listener.Accept() {
			io.WriteString(connection, greeting)
			connection.Close()
		}
	}()
	return listener
}

// createService creates a Service and its EndpointSlice, and returns the cluster IP.
func createService(c *client, ns, name string, backend net.Listener) string {
	address := backend.Addr().(*net.TCPAddr)
	var created struct{ Spec struct{ ClusterIP string } }
	spec := fmt.Sprintf(`"spec":{"ports":[{"name":"p","port":80,"targetPort":%d}]}`, address.Port)
	check(c.call("POST", core(ns, "services"), object("Service", ns, name, spec), &created))
	slice := fmt.Sprintf(`{"apiVersion":"discovery.k8s.io/v1","kind":"EndpointSlice",`+
		`"metadata":{"name":%[1]q,"labels":{"kubernetes.io/service-name":%[1]q}},"addressType":"IPv4",`+
		`"ports":[{"name":"p","port":%[2]d}],"endpoints":[{"addresses":["%[3]s"],"conditions":{"ready":true}}]}`, name, address.Port, address.IP)
	check(c.call("POST", endpointSlices(ns), []byte(slice), nil))
	return created.Spec.ClusterIP
}

func probe(clusterIP string) error {
	connection, err := net.DialTimeout("tcp", net.JoinHostPort(clusterIP, "80"), dialTimeout)
	if err != nil {
		return err
	}
	defer connection.Close()
	check(connection.SetReadDeadline(time.Now().Add(readTimeout)))
	text, err := io.ReadAll(connection)
	if err == nil && string(text) != greeting {
		return fmt.Errorf("%s sent %q instead of %q", clusterIP, text, greeting)
	}
	return err
}

func measureOneService() {
	c, ns, backend := newClient(), namespace("svc"), listen()
	defer backend.Close()
	var creations, reachable []time.Duration
	m := startMeter()
	for i := 0; i < *repetitions; i++ {
		name, begin := fmt.Sprintf("o%s-%d", runID, i), time.Now()
		clusterIP := createService(c, ns, name, backend)
		created := time.Now()
		poll(probeInterval, func() error { return probe(clusterIP) })
		creations, reachable = append(creations, created.Sub(begin)), append(reachable, time.Since(created))
		// The slice goes first, so that no controller can remove it with its Service.
		check(c.call("DELETE", endpointSlices(ns)+"/"+name, nil, nil))
		check(c.call("DELETE", core(ns, "services")+"/"+name, nil, nil))
		time.Sleep(serviceSettleTime)
	}
	r := m.stop(result{"op": "svc1"})
	r.addLatencies("create_", creations)
	r.addLatencies("reach_", reachable)
	r.print()
}

func measureManyServices() {
	ns, backend := namespace("svcn"), listen()
	defer backend.Close()
	pending := make([]string, serviceCount)
	m := startMeter()
	forEach(serviceCount, serviceClients, func(c *client, i int) {
		pending[i] = createService(c, ns, fmt.Sprintf("n%s-%d", runID, i), backend)
	})
	created := m.elapsed()
	poll(0, func() error {
		if pending = unreachable(pending); len(pending) > 0 {
			return fmt.Errorf("%d Services are unreachable", len(pending))
		}
		return nil
	})
	m.stop(result{"op": "svc", "services": serviceCount, "created_s": seconds(created), "all_reachable_s": seconds(m.elapsed())}).print()
}

func unreachable(clusterIPs []string) (failed []string) {
	var lock sync.Mutex
	forEach(len(clusterIPs), serviceClients, func(_ *client, i int) {
		if probe(clusterIPs[i]) != nil {
			lock.Lock()
			defer lock.Unlock()
			failed = append(failed, clusterIPs[i])
		}
	})
	return failed
}

func deleteServices() {
	c, ns := newClient(), namespace("svcn")
	check(c.call("DELETE", core(ns, "services"), nil, nil))
	check(c.call("DELETE", endpointSlices(ns), nil, nil))
	result{"op": "svcdelete"}.print()
}
