package main

import (
	"fmt"
	"time"
)

const readyPollInterval = 20 * time.Millisecond

type condition struct {
	Type, Status      string
	LastHeartbeatTime time.Time
}

func measureReady() {
	c, start := newClient(), time.Now()
	if *startNanos != 0 {
		start = time.Unix(0, *startNanos)
	}
	poll(readyPollInterval, func() error { return c.call("GET", "/readyz", nil, nil) })
	r := result{"op": "ready", "readyz_ms": milliseconds(time.Since(start))}
	if *readyNodes > 0 {
		poll(readyPollInterval, func() error { return checkNodes(c, start) })
		r["node_ready_ms"] = milliseconds(time.Since(start))
	}
	r.print()
}

// checkNodes counts only conditions renewed since start: after a restart the store still holds the earlier ones.
func checkNodes(c *client, start time.Time) error {
	var nodes struct {
		Items []struct {
			Status struct{ Conditions []condition }
		}
	}
	if err := c.call("GET", "/api/v1/nodes", nil, &nodes); err != nil {
		return err
	}
	ready := 0
	for _, node := range nodes.Items {
		for _, cond := range node.Status.Conditions {
			if cond.Type == "Ready" && cond.Status == "True" && !cond.LastHeartbeatTime.Before(start.Truncate(time.Second)) {
				ready++
			}
		}
	}
	if ready < *readyNodes {
		return fmt.Errorf("%d of %d nodes are Ready", ready, *readyNodes)
	}
	return nil
}
