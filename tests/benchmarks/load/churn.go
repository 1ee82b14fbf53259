package main

import (
	"fmt"
	"math"
	"time"
)

// churn does a fixed amount of the work of soak twice, so that its result does not depend on the speed of the machine.
// The first half fills the caches. After the second, each process must return to its earlier size.
func churn(rounds int) {
	// There are so many watches that one leaked descriptor for each exceeds the allowance on every server.
	work := []struct {
		activity        *activity
		count, parallel int
	}{
		{&activity{name: "objects", round: churnObject}, 100 * rounds, 4},
		{&activity{name: "watches", round: watchBriefly}, 40 * rounds, 40},
		{&activity{name: "workloads", round: churnWorkload}, rounds, 1},
		{&activity{name: "images", round: churnImage}, rounds, 1},
		{&activity{name: "leaders", round: changeLeader}, 1, 1},
	}
	all, c := hosts("sa"), newClient(0, "")
	before := make([][]float64, len(gauges))
	for half := range 2 {
		for g, gauge := range gauges {
			before[g] = nil
			for _, host := range all {
				before[g] = append(before[g], gauge.read(host))
			}
		}
		for _, w := range work {
			parallel(w.count, w.parallel, func(n int) { w.activity.once(c, half*w.count+n) })
		}
	}
	results := verdicts{}
	for _, w := range work {
		results.addActivity(w.activity)
	}
	for g, gauge := range gauges {
		// The bytes written are a rate, which only soak can judge.
		if math.IsInf(gauge.most, 1) {
			continue
		}
		var growth float64
		// Connections close and idle threads end some time after the work.
		err := retry(3*time.Minute, time.Second, func() error {
			growth = math.Inf(-1)
			for h, host := range all {
				growth = max(growth, gauge.read(host)-before[g][h])
			}
			if growth > gauge.most {
				return fmt.Errorf("%s grew", gauge.name)
			}
			return nil
		})
		results.add(err == nil, "%s: grew by at most %.0f, %.0f allowed", gauge.name, growth, gauge.most)
	}
	results.exit()
}
