package main

import (
	"strconv"
	"time"
)

func uniqueID() string { return strconv.FormatInt(time.Now().UnixNano(), 36) }

// runID keeps names unique when several runs use one cluster.
var runID = uniqueID()

// payload is pseudo-random, so that a server gains little by compressing it.
var payload = func() string {
	const alphabet = "abcdefghijklmnopqrstuvwxyz0123456789"
	text, state := make([]byte, 1024), uint32(2463534242)
	for i := range text {
		state ^= state << 13
		state ^= state >> 17
		state ^= state << 5
		text[i] = alphabet[state%uint32(len(alphabet))]
	}
	return string(text)
}()

// podSpec is the fields of a pod that idles until SIGTERM. The image must be on the node.
const podSpec = `"terminationGracePeriodSeconds":1,"containers":[{"name":"c","image":"docker.io/library/busybox:local",` +
	`"imagePullPolicy":"IfNotPresent","command":["/bin/sh","-c","trap 'exit 0' TERM; while true; do sleep 3600 & wait $!; done"]}]`

func object(kind, ns, name, fields string) []byte {
	return []byte(`{"apiVersion":"v1","kind":"` + kind + `","metadata":{"name":"` + name + `","namespace":"` + ns +
		`","labels":{"app":"bench"}},` + fields + `}`)
}

func configMap(ns, name string) []byte {
	return object("ConfigMap", ns, name, `"data":{"d":"`+payload+`"}`)
}

func pod(ns, name string) []byte { return object("Pod", ns, name, `"spec":{`+podSpec+`}`) }

func unschedulablePod(ns, name string) []byte {
	return object("Pod", ns, name, `"spec":{"nodeSelector":{"bench.local/none":"true"},`+podSpec+`}`)
}

// sample is an object of --kind.
func sample(ns, name string) []byte {
	if *kind == "pods" {
		return unschedulablePod(ns, name)
	}
	return configMap(ns, name)
}

// mark updates a sample so that its JSON contains `"x":"VALUE"`. Pods are patched, because admission adds immutable fields to them.
func mark(c *client, ns, name, value string) (int64, error) {
	path, field := core(ns, *kind)+"/"+name, `"x":"`+value+`"`
	if *kind == "pods" {
		return c.discard("PATCH", path, []byte(`{"metadata":{"annotations":{`+field+`}}}`))
	}
	return c.discard("PUT", path, object("ConfigMap", ns, name, `"data":{`+field+`,"d":"`+payload+`"}`))
}
