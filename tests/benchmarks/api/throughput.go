package main

import (
	"fmt"
	"log"
	"sync/atomic"
	"time"
)

const (
	listSize       = 1000
	bulkConfigMaps = 10000
	bulkPods       = 5000
	bulkClients    = 16
)

// request sends the nth request of an operation and returns the size of the response.
type request func(c *client, worker, n int) (int64, error)

func forDuration(_ int, elapsed time.Duration) bool { return elapsed < *duration }

func forCount(count int) func(int, time.Duration) bool {
	return func(n int, _ time.Duration) bool { return n <= count }
}

// throughput is a closed loop: each worker sends its next request when it has read the previous response.
func throughput(op string, workers int, proceed func(n int, elapsed time.Duration) bool, send request) {
	connections := make([]*client, workers)
	parallel(workers, func(worker int) {
		// The TLS handshake is not measured.
		connections[worker] = newClient()
		must(connections[worker].discard("GET", "/version", nil))
	})
	latencies := make([][]time.Duration, workers)
	var started, received, failures atomic.Int64
	m := startMeter()
	parallel(workers, func(worker int) {
		for n := int(started.Add(1)); proceed(n, m.elapsed()); n = int(started.Add(1)) {
			begin := time.Now()
			if size, err := send(connections[worker], worker, n); err == nil {
				latencies[worker] = append(latencies[worker], time.Since(begin))
				received.Add(size)
			} else if failures.Add(1) == 1 {
				log.Printf("%s: first failed request: %v", op, err)
			}
		}
	})
	elapsed, all := m.elapsed(), flatten(latencies)
	r := m.stop(result{"op": op, "clients": workers, "seconds": seconds(elapsed), "ok": len(all), "errors": failures.Load(),
		"rps": round(float64(len(all)) / elapsed.Seconds()), "mb_per_s": round(float64(received.Load()) / 1e6 / elapsed.Seconds())})
	r.addLatencies("", all)
	r.print()
	for _, c := range connections {
		c.CloseIdleConnections()
	}
}

func measureCreate() {
	ns, prefix := namespace("create"), "c"+uniqueID()
	throughput("create", *clients, forDuration, func(c *client, _, n int) (int64, error) {
		return c.discard("POST", core(ns, *kind), sample(ns, fmt.Sprintf("%s-%d", prefix, n)))
	})
}

func measureGet() {
	ns := namespace("get")
	newClient().ensure(core(ns, *kind), sample(ns, "one"))
	throughput("get", *clients, forDuration, func(c *client, _, _ int) (int64, error) {
		return c.discard("GET", core(ns, *kind)+"/one", nil)
	})
}

func measureList() {
	ns := namespace("list")
	forEach(listSize, 8, func(c *client, i int) { c.ensure(core(ns, *kind), sample(ns, fmt.Sprintf("l-%05d", i))) })
	throughput("list", *listClients, forDuration, func(c *client, _, _ int) (int64, error) {
		return c.discard("GET", core(ns, *kind), nil)
	})
}

// measureUpdate gives each worker its own object, so that updates do not conflict.
func measureUpdate() {
	ns := namespace("update")
	name := func(worker int) string { return fmt.Sprintf("u-%d", worker) }
	forEach(*clients, 1, func(c *client, worker int) { c.ensure(core(ns, *kind), sample(ns, name(worker))) })
	throughput("update", *clients, forDuration, func(c *client, worker, n int) (int64, error) {
		return mark(c, ns, name(worker), fmt.Sprintf("%s-%d", runID, n))
	})
}

func bulkName(prefix string, n int) string { return fmt.Sprintf("%s-%06d", prefix, n) }

func measureBulk() {
	ns := namespace("bulk")
	throughput("bulk-configmaps", bulkClients, forCount(bulkConfigMaps), func(c *client, _, n int) (int64, error) {
		return c.discard("POST", core(ns, "configmaps"), configMap(ns, bulkName("b", n)))
	})
	throughput("bulk-pods", bulkClients, forCount(bulkPods), func(c *client, _, n int) (int64, error) {
		return c.discard("POST", core(ns, "pods"), unschedulablePod(ns, bulkName("p", n)))
	})
}
