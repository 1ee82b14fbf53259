package main

import (
	"archive/tar"
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"log"
	"math"
	"os"
	"runtime"
	"sort"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	configMaps  = "/api/v1/namespaces/default/configmaps"
	services    = "/api/v1/namespaces/default/services"
	deployments = "/apis/apps/v1/namespaces/default/deployments"
)

// gauges are sampled for each process. Growth is the least sample of the last minute less the greatest of the second minute, so
// that a burst is not taken for a leak. It may be `slope` a minute while bounded caches fill, and `most` in all.
var gauges = []struct {
	name        string
	read        func(host) float64
	slope, most float64
}{
	{"resident MiB", host.residentMiB, 12, 32},
	{"heap MiB", host.heapMiB, 12, 32},
	{"disk MiB", host.diskMiB, 12, 80},
	{"written MiB", host.writtenMiB, 150, math.Inf(1)},
	{"descriptors", host.descriptors, 4, 20},
	{"threads", host.threads, 2, 10},
}

// activity is repeated with a pause. Rounds may fail while the leader changes, but most must succeed.
type activity struct {
	name         string
	pause        time.Duration
	round        func(c *client, n int) error
	done, failed atomic.Int64
}

func (a *activity) repeat(c *client) {
	for n := 0; ; n++ {
		time.Sleep(a.pause)
		a.once(c, n)
	}
}

func (a *activity) once(c *client, n int) {
	if err := a.round(c, n); err == nil {
		a.done.Add(1)
	} else if a.failed.Add(1) <= 3 {
		log.Printf("%s: %v", a.name, err)
	}
}

// verdicts counts the checks that have passed and failed.
type verdicts map[bool]int

func (v verdicts) add(ok bool, format string, values ...any) {
	v[ok]++
	fmt.Printf(map[bool]string{true: "ok ", false: "FAILED "}[ok]+format+"\n", values...)
}

func (v verdicts) addActivity(a *activity) {
	v.add(a.done.Load() > a.failed.Load(), "%s: %d rounds, %d errors", a.name, a.done.Load(), a.failed.Load())
}

func (v verdicts) exit() {
	fmt.Printf("%d passed, %d failed\n", v[true], v[false])
	os.Exit(v[false])
}

func soak(minutes int) {
	if minutes < 3 {
		log.Fatalf("soak %d: growth needs 3 minutes or more to show", minutes)
	}
	activities := []*activity{
		{name: "objects", pause: 20 * time.Millisecond, round: churnObject},
		{name: "watches", round: watchBriefly},
		{name: "workloads", pause: time.Second, round: churnWorkload},
		{name: "images", pause: 5 * time.Second, round: churnImage},
		{name: "leaders", pause: 47 * time.Second, round: changeLeader},
	}
	for i, a := range activities {
		go a.repeat(newClient(i, ""))
	}
	all := hosts("sa")
	fmt.Printf("each figure is of %v\n", all)
	var second, last [][][]float64
	for minute := 1; minute <= minutes; minute++ {
		if last = sampleMinute(minute, all); minute == 2 {
			second = last
		}
	}
	printGauges(fmt.Sprintf("median of minute %d", minutes), all, last)
	results := verdicts{}
	for _, a := range activities {
		results.addActivity(a)
	}
	for g, gauge := range gauges {
		growth, allowed := math.Inf(-1), math.Min(gauge.slope*float64(minutes-2), gauge.most)
		for h := range all {
			growth = math.Max(growth, last[g][h][0]-second[g][h][len(second[g][h])-1])
		}
		results.add(growth <= allowed, "%s: grew by at most %.0f, %.0f allowed", gauge.name, growth, allowed)
	}
	results.exit()
}

// printGauges prints a table of the samples of sampleMinute.
func printGauges(title string, all []host, samples [][][]float64) {
	fmt.Printf("| %s |", title)
	for _, host := range all {
		fmt.Printf(" %s |", host)
	}
	fmt.Printf("\n|%s\n", strings.Repeat(" --- |", 1+len(all)))
	for g, gauge := range gauges {
		fmt.Printf("| %s |", gauge.name)
		for _, values := range samples[g] {
			fmt.Printf(" %.0f |", values[len(values)/2])
		}
		fmt.Println()
	}
}

// sampleMinute prints the medians of a minute and returns its sorted samples by gauge and host.
func sampleMinute(minute int, all []host) [][][]float64 {
	const count = 12
	samples := make([][][]float64, len(gauges))
	for g := range samples {
		samples[g] = make([][]float64, len(all))
	}
	for i := 0; i < count; i++ {
		time.Sleep(time.Minute / count)
		for g, gauge := range gauges {
			for h, host := range all {
				samples[g][h] = append(samples[g][h], gauge.read(host))
			}
		}
	}
	fmt.Printf("[%2d min]", minute)
	for g, gauge := range gauges {
		fmt.Printf("  %s", gauge.name)
		for _, values := range samples[g] {
			sort.Float64s(values)
			fmt.Printf(" %.0f", values[count/2])
		}
	}
	fmt.Println()
	return samples
}

func random(length int) []byte {
	data := make([]byte, length)
	must(rand.Read(data))
	return data
}

func churnObject(c *client, n int) error {
	name := fmt.Sprint("churn-", n)
	body := func() string { return fmt.Sprintf(`{"metadata":{"name":%q},"data":{"d":"%x"}}`, name, random(512)) }
	c.ensure("POST", configMaps, body())
	defer c.ensure("DELETE", configMaps+"/"+name, "")
	return c.call("PUT", configMaps+"/"+name, body())
}

// watchBriefly watches on a connection of its own.
func watchBriefly(_ *client, n int) error {
	c := newClient(n, "")
	defer c.http.CloseIdleConnections()
	defer time.Sleep(100 * time.Millisecond)
	return c.call("GET", []string{configMaps, "/api/v1/pods"}[n%2]+"?watch=1&timeoutSeconds=1", "")
}

func churnWorkload(c *client, n int) error {
	name := fmt.Sprint("web-", n)
	c.ensure("POST", deployments, deployment(name, 4))
	defer c.ensure("DELETE", deployments+"/"+name, "")
	c.ensure("POST", services, fmt.Sprintf(`{"metadata":{"name":%[1]q},"spec":{"selector":{"app":%[1]q},"ports":[{"port":8080}]}}`, name))
	defer c.ensure("DELETE", services+"/"+name, "")
	target := "deployment/" + name
	rolledOut := []string{"rollout", "status", target, "--timeout=30s"}
	for _, step := range [][]string{rolledOut, {"exec", target, "--", "echo", "x"}, {"logs", target}, {"set", "env", target, "A=b"}, rolledOut} {
		if _, err := run(nil, append([]string{"kubectl", "--kubeconfig", *dir + "/kubeconfig", "--cache-dir", *dir + "/cache"}, step...)...); err != nil {
			return err
		}
	}
	return nil
}

func archive(files map[string][]byte) []byte {
	var out bytes.Buffer
	writer := tar.NewWriter(&out)
	for name, data := range files {
		must(0, writer.WriteHeader(&tar.Header{Name: name, Size: int64(len(data)), Mode: 0o644}))
		must(writer.Write(data))
	}
	must(0, writer.Close())
	return out.Bytes()
}

// churnImage imports an image with a new layer of 1 MiB on an agent, and removes it. The agent deletes such layers every five minutes.
func churnImage(_ *client, n int) error {
	const name = "example.com/soak:1"
	layer := archive(map[string][]byte{"data": random(1 << 20)})
	image := archive(map[string][]byte{
		"layer.tar":     layer,
		"config.json":   fmt.Appendf(nil, `{"architecture":%q,"os":"linux","rootfs":{"type":"layers","diff_ids":["sha256:%x"]}}`, runtime.GOARCH, sha256.Sum256(layer)),
		"manifest.json": fmt.Appendf(nil, `[{"Config":"config.json","RepoTags":[%q],"Layers":["layer.tar"]}]`, name),
	})
	agents := hosts("a")
	data := agents[n%len(agents)].data()
	if _, err := run(image, *binary, "images", "--data-dir", data, "import", "-"); err != nil {
		return err
	}
	_, err := run(nil, *binary, "images", "--data-dir", data, "rm", name)
	return err
}

// changeLeader pauses the leader until another is elected. A restart would hide what the process has leaked.
func changeLeader(*client, int) error {
	server, err := leader()
	if err != nil {
		return err
	}
	must(0, syscall.Kill(server.pid(), syscall.SIGSTOP))
	time.Sleep(3 * time.Second)
	return syscall.Kill(server.pid(), syscall.SIGCONT)
}
