package main

import (
	"os"
	"strconv"
	"strings"
	"time"
)

// A scrape returns after two seconds, while the checks that it has started may go on.
const scrapeAftermath = 5 * time.Second

// allocatedMiB is the anonymous resident memory of the process that --pids calls server.
func allocatedMiB() float64 {
	_, rest, _ := strings.Cut(string(must(os.ReadFile(processes["server"]+"/status"))), "\nRssAnon:")
	return must(strconv.ParseFloat(strings.Fields(rest)[0], 64)) / 1024
}

func measureScrape() {
	ended := make(chan struct{})
	go func() {
		must(newClient().discard("GET", "/metrics", nil))
		time.Sleep(scrapeAftermath)
		close(ended)
	}()
	for peak := 0.0; ; {
		if now := allocatedMiB(); now > peak {
			peak = now
		}
		select {
		case <-ended:
			result{"op": "scrape", "peak_mib": round(peak)}.print()
			return
		case <-time.After(5 * time.Millisecond):
		}
	}
}

func deleteBulk() {
	ns := namespace("bulk")
	forEach(bulkConfigMaps, bulkClients, func(c *client, i int) {
		must(c.discard("DELETE", core(ns, "configmaps")+"/"+bulkName("b", i+1), nil))
	})
	forEach(bulkPods, bulkClients, func(c *client, i int) {
		must(c.discard("DELETE", core(ns, "pods")+"/"+bulkName("p", i+1), nil))
	})
}
