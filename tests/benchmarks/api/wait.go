package main

import (
	"log"
	"sync"
	"sync/atomic"
	"time"
)

// poll repeats attempt until it succeeds, and exits the program after --timeout.
func poll(interval time.Duration, attempt func() error) {
	deadline := time.Now().Add(*timeout)
	for err := attempt(); err != nil; err = attempt() {
		if time.Now().After(deadline) {
			log.Fatalf("timeout after %s: %v", *timeout, err)
		}
		time.Sleep(interval)
	}
}

// receive exits the program if nothing arrives within --timeout.
func receive[T any](channel <-chan T, what string) (value T) {
	timer := time.NewTimer(*timeout)
	defer timer.Stop()
	select {
	case value = <-channel:
	case <-timer.C:
		log.Fatalf("timeout after %s waiting for %s", *timeout, what)
	}
	return value
}

// parallel runs work once for each worker and waits for all.
func parallel(workers int, work func(worker int)) {
	var group sync.WaitGroup
	group.Add(workers)
	for worker := 0; worker < workers; worker++ {
		go func(worker int) {
			defer group.Done()
			work(worker)
		}(worker)
	}
	group.Wait()
}

// forEach distributes the indices below count among workers with a client each.
func forEach(count, workers int, work func(c *client, index int)) {
	var taken atomic.Int64
	parallel(workers, func(int) {
		c := newClient()
		defer c.CloseIdleConnections()
		for n := int(taken.Add(1)); n <= count; n = int(taken.Add(1)) {
			work(c, n-1)
		}
	})
}
