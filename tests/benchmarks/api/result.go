package main

import (
	"encoding/json"
	"fmt"
	"log"
	"math"
	"os"
	"sort"
	"strconv"
	"strings"
	"time"
)

// USER_HZ, the unit of the times in /proc/PID/stat.
const ticksPerSecond = 100

// processes maps the names in the output to folders of /proc.
var processes = map[string]string{"client": "/proc/self"}

func parseProcesses(list string) {
	for _, entry := range strings.FieldsFunc(list, func(r rune) bool { return r == ',' }) {
		name, pid, _ := strings.Cut(entry, "=")
		if _, err := strconv.Atoi(pid); err != nil {
			log.Fatalf("--pids: %q is not NAME=PID", entry)
		}
		processes[name] = "/proc/" + pid
	}
}

func cpuSeconds(process string) float64 {
	stat := string(must(os.ReadFile(process + "/stat")))
	// The command name may contain spaces; utime and stime are the 12th and 13th fields after it.
	fields := strings.Fields(stat[strings.LastIndexByte(stat, ')')+1:])
	return float64(must(strconv.Atoi(fields[11]))+must(strconv.Atoi(fields[12]))) / ticksPerSecond
}

// result is one line of the output.
type result map[string]any

func (r result) addMemory(name, process string) {
	for _, line := range strings.Split(string(must(os.ReadFile(process+"/smaps_rollup"))), "\n") {
		if fields := strings.Fields(line); len(fields) > 1 && (fields[0] == "Rss:" || fields[0] == "Pss:") {
			r[strings.ToLower(fields[0][:3])+"_mib_"+name] = round(float64(must(strconv.Atoi(fields[1]))) / 1024)
		}
	}
}

// addLatencies adds nearest-rank percentiles.
func (r result) addLatencies(prefix string, latencies []time.Duration) {
	if len(latencies) == 0 {
		log.Fatalf("%s: no request succeeded", r["op"])
	}
	sort.Slice(latencies, func(i, j int) bool { return latencies[i] < latencies[j] })
	r[prefix+"min_ms"] = milliseconds(latencies[0])
	for name, quantile := range map[string]float64{"p50": .5, "p90": .9, "p99": .99, "max": 1} {
		r[prefix+name+"_ms"] = milliseconds(latencies[int(math.Ceil(quantile*float64(len(latencies))))-1])
	}
}

func (r result) print() {
	r["load1"] = strings.Fields(string(must(os.ReadFile("/proc/loadavg"))))[0]
	fmt.Println(string(must(json.Marshal(r))))
}

// meter measures the time and the CPU time of the processes since its start.
type meter struct {
	start time.Time
	cpu   map[string]float64
}

func startMeter() meter {
	cpu := map[string]float64{}
	for name, process := range processes {
		cpu[name] = cpuSeconds(process)
	}
	return meter{time.Now(), cpu}
}

func (m meter) elapsed() time.Duration { return time.Since(m.start) }

// stop adds the CPU time and the memory of each process to r.
func (m meter) stop(r result) result {
	for name, process := range processes {
		r["cpu_s_"+name] = round(cpuSeconds(process) - m.cpu[name])
		r.addMemory(name, process)
	}
	return r
}

func round(value float64) float64          { return math.Round(value*1000) / 1000 }
func seconds(d time.Duration) float64      { return round(d.Seconds()) }
func milliseconds(d time.Duration) float64 { return round(d.Seconds() * 1000) }

func flatten(lists [][]time.Duration) (all []time.Duration) {
	for _, list := range lists {
		all = append(all, list...)
	}
	return all
}
