package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"time"
)

// Pauses that keep the remaining work of one step out of the next.
const (
	podSettleTime        = 300 * time.Millisecond
	deploymentSettleTime = 2 * time.Second
)

type podEvent struct {
	Type   string
	Object struct {
		Metadata struct{ Name string }
		Status   struct {
			Phase      string
			Conditions []condition
		}
	}
}

func (e podEvent) ready() bool {
	for _, cond := range e.Object.Status.Conditions {
		if cond.Type == "ContainersReady" && cond.Status == "True" {
			return e.Object.Status.Phase == "Running"
		}
	}
	return false
}

// watchPods reports when each pod first becomes ready and when it is deleted. The channels hold count times each.
func watchPods(ctx context.Context, ns string, count int) (ready, deleted chan time.Time) {
	c := newClient()
	stream := must(c.send(ctx, "GET", c.watchPath(core(ns, "pods")), nil))
	ready, deleted = make(chan time.Time, count), make(chan time.Time, count)
	go func() {
		defer stream.Close()
		decoder, reported := json.NewDecoder(stream), map[string]bool{}
		for {
			var event podEvent
			if err := decoder.Decode(&event); ctx.Err() != nil {
				return
			} else if err != nil {
				log.Fatalf("the watch of pods ended: %v", err)
			}
			if name := event.Object.Metadata.Name; event.Type == "DELETED" {
				deleted <- time.Now()
			} else if event.ready() && !reported[name] {
				reported[name] = true
				ready <- time.Now()
			}
		}
	}()
	return ready, deleted
}

func measurePodLatency() {
	c, ns := newClient(), namespace("pods")
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	ready, deleted := watchPods(ctx, ns, *podCount)
	var starts, deletions []time.Duration
	m := startMeter()
	for i := 0; i < *podCount; i++ {
		name, begin := fmt.Sprintf("s%s-%d", runID, i), time.Now()
		check(c.call("POST", core(ns, "pods"), pod(ns, name), nil))
		starts = append(starts, receive(ready, "pod "+name+" to become ready").Sub(begin))
		time.Sleep(podSettleTime)
		begin = time.Now()
		check(c.call("DELETE", core(ns, "pods")+"/"+name+"?gracePeriodSeconds=1", nil, nil))
		deletions = append(deletions, receive(deleted, "pod "+name+" to be deleted").Sub(begin))
		time.Sleep(podSettleTime)
	}
	r := m.stop(result{"op": "podlat", "pods": *podCount})
	r.addLatencies("start_", starts)
	r.addLatencies("delete_", deletions)
	r.print()
}

func measureDeployment() {
	c, ns, name := newClient(), namespace("deploy"), "d"+runID
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	ready, deleted := watchPods(ctx, ns, *replicas)
	step := func(op, prefix string, times chan time.Time, method, path, body string) {
		m := startMeter()
		check(c.call(method, "/apis/apps/v1/namespaces/"+ns+"/deployments"+path, []byte(body), nil))
		var latencies []time.Duration
		for len(latencies) < *replicas {
			latencies = append(latencies, receive(times, "the pods of "+op).Sub(m.start))
		}
		r := m.stop(result{"op": op, "replicas": *replicas})
		r.addLatencies(prefix, latencies)
		r.print()
	}
	step("deploy", "up_", ready, "POST", "", fmt.Sprintf(`{"apiVersion":"apps/v1","kind":"Deployment","metadata":{"name":%[1]q},`+
		`"spec":{"replicas":%[2]d,"selector":{"matchLabels":{"d":%[1]q}},"template":{"metadata":{"labels":{"d":%[1]q}},"spec":{%[3]s}}}}`,
		name, *replicas, podSpec))
	time.Sleep(deploymentSettleTime)
	step("deploy-delete", "gone_", deleted, "DELETE", "/"+name, `{"kind":"DeleteOptions","apiVersion":"v1","propagationPolicy":"Background"}`)
}
