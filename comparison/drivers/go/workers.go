package main

// With --driver workers, each client is a process of its own, as in `paxoskv bench --workers`. Go cannot fork, so the
// parent starts this program again with --worker. A worker connects, says that it is ready, receives the common start
// time, and sends what it measured. It exits when its standard input closes, so it cannot outlive the parent.

import (
	"encoding/gob"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"time"
)

var (
	worker = flag.Int("worker", -1, "internal: the number of this worker, from 0")
	pause  = flag.Float64("pause", 0, "with --driver workers, seconds between the calls of a worker")
)

// A workerResult is a tally and its load's counts, with the exported fields that gob needs.
type workerResult struct {
	Latencies           []time.Duration
	Errors              map[string]int
	Late                int
	SlowestFailure, Gap time.Duration
	Elapsed             time.Duration
	CPUSeconds          float64
	Succeeded, Failed   []int64
}

func isWorker() bool { return *worker >= 0 }

// work is the life of one worker.
func (this *load) work() {
	toParent := gob.NewEncoder(os.Stdout)
	var start time.Time
	if toParent.Encode(true) != nil || gob.NewDecoder(os.Stdin).Decode(&start) != nil {
		os.Exit(1)
	}
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		os.Exit(1)
	}()
	tallies, ended, used := this.measure(start)
	one := tallies[0]
	if gap := ended.Sub(one.last); gap > one.gap {
		one.gap = gap
	}
	_ = toParent.Encode(workerResult{
		one.latencies, one.errors, one.late, one.slowestFailure, one.gap, ended.Sub(this.began), used,
		trimmed(this.succeeded), trimmed(this.failed),
	})
}

// measureWorkers is like measure, with a process for each client.
func (this *load) measureWorkers() (tallies []*tally, ended time.Time, used float64) {
	check := func(number int, err error) {
		if err != nil {
			fmt.Fprintf(os.Stderr, "worker %d of %d failed: %v\n", number+1, *clients, err)
			os.Exit(1)
		}
	}
	commands, inputs, outputs := []*exec.Cmd{}, []io.Writer{}, []*gob.Decoder{}
	for number := 0; number < *clients; number++ {
		command := exec.Command(os.Args[0], append([]string{"--worker", strconv.Itoa(number)}, os.Args[1:]...)...)
		command.Stderr = os.Stderr
		input, err := command.StdinPipe()
		check(number, err)
		output, err := command.StdoutPipe()
		check(number, err)
		check(number, command.Start())
		commands, inputs, outputs = append(commands, command), append(inputs, input), append(outputs, gob.NewDecoder(output))
	}
	for number, output := range outputs {
		var ready bool
		check(number, output.Decode(&ready))
	}
	fmt.Fprintln(os.Stderr, "measuring")
	start := time.Now()
	for number, input := range inputs {
		check(number, gob.NewEncoder(input).Encode(start))
	}
	var elapsed time.Duration
	for number, output := range outputs {
		var found workerResult
		check(number, output.Decode(&found))
		check(number, commands[number].Wait())
		tallies = append(tallies, &tally{
			latencies: found.Latencies, errors: found.Errors, late: found.Late,
			slowestFailure: found.SlowestFailure, gap: found.Gap,
		})
		addCounts(this.succeeded, found.Succeeded)
		addCounts(this.failed, found.Failed)
		elapsed += found.Elapsed
		used += found.CPUSeconds
	}
	// A worker that waits for a core opens and closes its window late, so the rate counts the mean of their lengths.
	this.began = start.Add(seconds(*warmup))
	ended = this.began.Add(elapsed / time.Duration(*clients))
	for _, one := range tallies {
		one.last = ended // Its gap already includes the end.
	}
	return tallies, ended, used
}

func addCounts(total, part []int64) {
	for bin, count := range part {
		total[bin] += count
	}
}
