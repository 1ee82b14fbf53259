package main

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"log"
	"strconv"
	"time"
)

const (
	watchers     = 1000
	watchUpdates = 200
	// Time for the server to finish the work of opening the watches.
	watchSettleTime = 2 * time.Second
)

func measureWatch() {
	c, ns := newClient(), namespace("watch")
	c.ensure(core(ns, *kind), sample(ns, "w"))
	path := c.watchPath(core(ns, *kind))
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()

	m := startMeter()
	streams := make([]io.ReadCloser, watchers)
	forEach(watchers, 64, func(_ *client, i int) { streams[i] = must(newClient().send(ctx, "GET", path, nil)) })
	m.stop(result{"op": "watch-open", "watchers": watchers, "seconds": seconds(m.elapsed())}).print()
	deliveries, done := make([][]time.Duration, watchers), make(chan struct{})
	go func() {
		parallel(watchers, func(i int) { deliveries[i] = readUpdates(streams[i]) })
		close(done)
	}()
	time.Sleep(watchSettleTime)

	m = startMeter()
	var updates []time.Duration
	for len(updates) < watchUpdates {
		begin := time.Now()
		must(mark(c, ns, "w", fmt.Sprintf("%s-%d", runID, begin.UnixNano())))
		updates = append(updates, time.Since(begin))
	}
	written := m.elapsed()
	receive(done, "the watchers to receive all updates")
	r := m.stop(result{"op": "watch", "watchers": watchers, "updates": watchUpdates, "events": watchers * watchUpdates,
		"updates_done_s": seconds(written), "all_seen_s": seconds(m.elapsed())})
	r.addLatencies("put_", updates)
	r.addLatencies("deliver_", flatten(deliveries))
	r.print()
}

// readUpdates returns the delay of each update, whose mark is the time of its request. Decoding the events as JSON would make
// the client the bottleneck.
func readUpdates(stream io.Reader) (delays []time.Duration) {
	prefix, lines := []byte(`"x":"`+runID+`-`), bufio.NewScanner(stream)
	var previous int64
	for len(delays) < watchUpdates {
		if !lines.Scan() {
			log.Fatalf("a watch ended after %d of %d updates (error: %v)", len(delays), watchUpdates, lines.Err())
		}
		if _, rest, found := bytes.Cut(lines.Bytes(), prefix); found {
			nanos, _, _ := bytes.Cut(rest, []byte(`"`))
			// A status update by the scheduler repeats the previous mark.
			if sent := must(strconv.ParseInt(string(nanos), 10, 64)); sent != previous {
				delays, previous = append(delays, time.Since(time.Unix(0, sent))), sent
			}
		}
	}
	return delays
}
