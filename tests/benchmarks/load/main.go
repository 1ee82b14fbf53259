// Command load puts a cluster made by tests/hosts under load and prints what that costs. tests/benchmarks/figures runs it.
//
//	load -dir DIR soak MINUTES   churn of objects, watches, exec, logs, images and leaders; fails when a process keeps growing
//	load -dir DIR scale NODES    hollow nodes with 30 pods each: latencies, scheduling rate, memory, loss of the leader
//	load -dir DIR churn ROUNDS   the activities of soak, counted instead of timed
//	load -dir DIR kill-leader PID    a step of scale
package main

import (
	"flag"
	"fmt"
	"log"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

var (
	dir    = flag.String("dir", "", "folder of the cluster")
	binary = flag.String("coracle", "", "the coracle binary")
)

func main() {
	log.SetFlags(0)
	flag.Parse()
	run := map[string]func(int){"soak": soak, "scale": scale, "churn": churn, "kill-leader": killLeader}[flag.Arg(0)]
	n, err := strconv.Atoi(flag.Arg(1))
	if run == nil || err != nil || n < 1 {
		log.Fatal("usage: load -dir DIR -coracle BINARY soak MINUTES | churn ROUNDS | scale NODES")
	}
	run(n)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// parallel calls work for 0 to n-1, so many at once.
func parallel(n, workers int, work func(int)) {
	var next atomic.Int64
	var group sync.WaitGroup
	for w := 0; w < workers; w++ {
		group.Add(1)
		go func() {
			defer group.Done()
			for i := int(next.Add(1)) - 1; i < n; i = int(next.Add(1)) - 1 {
				work(i)
			}
		}()
	}
	group.Wait()
}

// retry repeats attempt until it succeeds or the timeout is over.
func retry(timeout, interval time.Duration, attempt func() error) error {
	for deadline := time.Now().Add(timeout); ; time.Sleep(interval) {
		err := attempt()
		if err == nil {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("not within %s: %w", timeout, err)
		}
	}
}
