// Command clients runs the benchmark's workloads with the lock libraries of Go.
//
//	echo 'redsync free 64 2000' | clients URL
//
// bench/clients/README.md describes the requests and the replies.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// holdTime is how long a contended lock is held.
const holdTime = time.Millisecond

// namesPerTask is how many rate limits each task uses in turn in rate-many. The Rust program has the same value.
const namesPerTask = 100

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: clients URL, with lines of LIBRARY WORKLOAD COUNT MILLISECONDS as input")
	}
	_, hosts, _ := strings.Cut(os.Args[1], "://")
	hosts, _, _ = strings.Cut(hosts, "?")
	// The clients stay connected between requests, so that one request can warm them up for the next.
	clients := map[string][]client{}
	input := bufio.NewScanner(os.Stdin)
	for number := 0; input.Scan(); number++ {
		var library, workload string
		var tasks, milliseconds int
		_, err := fmt.Sscan(input.Text(), &library, &workload, &tasks, &milliseconds)
		check(err)
		workloads := []string{"free", "contended"}
		if library == "redis_rate" {
			workloads = []string{"rate-one", "rate-many"}
		}
		if !slices.Contains(workloads, workload) {
			log.Fatalf("the workload must be %s, but is %s", strings.Join(workloads, " or "), workload)
		}
		current := &round{
			workload:  workload,
			contended: workload == "contended",
			prefix:    fmt.Sprintf("k%d-%d", os.Getpid(), number),
			duration:  time.Duration(milliseconds) * time.Millisecond,
		}
		needed := 1
		if current.contended {
			needed = tasks
		}
		for len(clients[library]) < needed {
			clients[library] = append(clients[library], connect(library, strings.Split(hosts, ",")))
		}
		current.run(clients[library][:needed], tasks)
	}
}

type round struct {
	workload   string
	contended  bool
	prefix     string
	duration   time.Duration
	end        time.Time
	lastHolder atomic.Int64
}

// A tally is what one task has done.
type tally struct {
	// counted is the number of cycles that count toward the rate.
	counted int
	// waits has an entry for every cycle, even if it ended after the round's time was up.
	waits []time.Duration
}

// run runs the tasks and prints the reply.
func (r *round) run(clients []client, tasks int) {
	fmt.Println("started")
	cpuAtStart := processCPU()
	r.end = time.Now().Add(r.duration)
	r.lastHolder.Store(-1)
	tallies := make([]tally, tasks)
	var running sync.WaitGroup
	for task := range tasks {
		running.Go(func() { tallies[task] = r.runTask(task, clients[task%len(clients)]) })
	}
	running.Wait()
	cpu := processCPU() - cpuAtStart

	var total tally
	var shares []int
	for _, one := range tallies {
		total.counted += one.counted
		total.waits = append(total.waits, one.waits...)
		shares = append(shares, len(one.waits))
	}
	slices.Sort(total.waits)
	cycles := len(total.waits)
	check(json.NewEncoder(os.Stdout).Encode(map[string]any{
		"cycles":      cycles,
		"per_second":  float64(total.counted) / r.duration.Seconds(),
		"cpu_seconds": cpu.Seconds(),
		"p99_ms":      total.waits[cycles*99/100].Seconds() * 1e3,
		"max_ms":      total.waits[cycles-1].Seconds() * 1e3,
		"fewest":      slices.Min(shares),
		"most":        slices.Max(shares),
	}))
}

func (r *round) runTask(task int, lock client) (result tally) {
	// Every task runs at least one cycle, so that even a short warm-up opens all connections.
	for len(result.waits) == 0 || time.Now().Before(r.end) {
		key := r.prefix
		switch r.workload {
		case "free":
			key = fmt.Sprintf("%s-%d-%d", r.prefix, task, len(result.waits))
		case "rate-many":
			key = fmt.Sprintf("%s-%d-%d", r.prefix, task, len(result.waits)%namesPerTask)
		}
		requested := time.Now()
		unlock := lock(key)
		granted := time.Now()
		isNewHolder := !r.contended || r.lastHolder.Swap(int64(task)) != int64(task)
		if isNewHolder && granted.Before(r.end) {
			result.counted++
		}
		result.waits = append(result.waits, granted.Sub(requested))
		for r.contended && time.Since(granted) < holdTime {
		}
		unlock()
	}
	return result
}

func processCPU() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
