package main

import (
	"encoding/json"
	"fmt"
	"strconv"
	"time"
)

// rollouts creates, changes and deletes Deployments, and prints what a revision has cost.
func rollouts(minutes int) {
	c, servers := newClient(0, ""), hosts("s")
	go (&activity{name: "rollouts", round: rollOut}).repeat(c)
	for minute := 1; minute <= minutes; minute++ {
		sampleMinute(minute, servers)
	}
	var list object
	must(0, json.NewDecoder(must(c.open("GET", deployments, ""))).Decode(&list))
	revisions := must(strconv.ParseFloat(list.Metadata.ResourceVersion, 64))
	// The kernel counts a page when it is changed, and as cancelled if its file is removed before the page reaches the disk.
	written, cancelled := servers[0].writtenMiB()*1024, servers[0].number("io", "cancelled_write_bytes")/1024
	fmt.Printf("%.0f revisions, %.1f KiB written for each, %.1f of them cancelled\n", revisions, written/revisions, cancelled/revisions)
}

func rollOut(c *client, n int) error {
	name := fmt.Sprint("web-", n)
	c.ensure("POST", deployments, deployment(name, 10))
	defer c.ensure("DELETE", deployments+"/"+name, "")
	time.Sleep(time.Second)
	defer time.Sleep(time.Second)
	return c.call("PATCH", deployments+"/"+name, `{"spec":{"template":{"metadata":{"annotations":{"a":"b"}}}}}`)
}
