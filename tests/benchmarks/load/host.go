package main

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// host is the name of a host of tests/hosts: s1, a2.
type host string

// hosts are those whose names begin with one of the letters.
func hosts(letters string) (all []host) {
	for _, path := range must(filepath.Glob(*dir + "/[" + letters + "][0-9]")) {
		all = append(all, host(filepath.Base(path)))
	}
	return all
}

// run returns the output of a command.
func run(input []byte, line ...string) (string, error) {
	timeout, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	command := exec.CommandContext(timeout, line[0], line[1:]...)
	command.Stdin = bytes.NewReader(input)
	output, err := command.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%v: %w: %s", line, err, output)
	}
	return strings.TrimSpace(string(output)), nil
}

func leader() (host, error) {
	name, err := run(nil, "tests/hosts", "leader", *dir)
	return host(name), err
}

func (h host) data() string { return filepath.Join(*dir, string(h), "data") }

func (h host) pid() int {
	return must(strconv.Atoi(strings.TrimSpace(string(must(os.ReadFile(h.data() + "/server/coracle.pid"))))))
}

func (h host) proc(file string) string {
	return string(must(os.ReadFile(fmt.Sprintf("/proc/%d/%s", h.pid(), file))))
}

// number is the value of a `key: value` line of a file of the process.
func (h host) number(file, key string) float64 {
	_, rest, _ := strings.Cut(h.proc(file), "\n"+key+":")
	return must(strconv.ParseFloat(strings.Fields(rest)[0], 64))
}

func (h host) residentMiB() float64 { return h.number("status", "VmRSS") / 1024 }
func (h host) heapMiB() float64     { return h.number("status", "RssAnon") / 1024 }
func (h host) writtenMiB() float64  { return h.number("io", "write_bytes") / (1 << 20) }
func (h host) threads() float64     { return h.number("status", "Threads") }

func (h host) descriptors() float64 {
	return float64(len(must(os.ReadDir(fmt.Sprintf("/proc/%d/fd", h.pid())))))
}

func (h host) cpuSeconds() float64 {
	fields := strings.Fields(h.proc("stat"))
	return (must(strconv.ParseFloat(fields[13], 64)) + must(strconv.ParseFloat(fields[14], 64))) / 100
}

// diskMiB is what the data folder occupies, without what is mounted in it. Files come and go meanwhile.
func (h host) diskMiB() (total float64) {
	device := must(os.Stat(h.data())).Sys().(*syscall.Stat_t).Dev
	_ = filepath.Walk(h.data(), func(_ string, info fs.FileInfo, err error) error {
		if err == nil && info.Sys().(*syscall.Stat_t).Dev == device {
			total += float64(info.Sys().(*syscall.Stat_t).Blocks) / 2048
		}
		return nil
	})
	return total
}
