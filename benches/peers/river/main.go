// Command river measures one turn of River. The script ../run describes the arguments.
package main

import (
	"context"
	"encoding/json"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/riverqueue/river"
)

type measurement struct {
	Messages   int       `json:"messages"`
	Seconds    float64   `json:"seconds"`
	CPUSeconds float64   `json:"cpu_seconds"`
	Samples    []float64 `json:"samples,omitempty"`
}

// A turn has the queue at its distance, and the same queue without the delay line.
type turn struct {
	far, direct *queue
}

var ctx = context.Background()

func main() {
	number := func(index int) int { return must(strconv.Atoi(os.Args[index])) }
	task, amount := os.Args[1], number(4)
	length, rest := time.Duration(amount)*time.Millisecond, time.Duration(number(5))*time.Millisecond
	t := turn{far: open(number(2)), direct: open(number(3))}
	t.direct.migrate()
	measure := map[string]func() measurement{
		"drain":       func() measurement { return t.drain(amount, 1) },
		"drain-mixed": func() measurement { return t.drain(amount, maxPriorities) },
		"single":      func() measurement { return t.publish(1, 1, length) },
		"concurrent":  func() measurement { return t.publish(256, 1, length) },
		"bulk":        func() measurement { return t.publish(1, bulkSize, length) },
		"latency":     func() measurement { return t.latency(length, rest) },
	}[task]

	// The first run opens the connections, and prepares their statements.
	t.direct.clear()
	measure()
	t.direct.clear()
	result := measure()
	t.direct.clear()
	check(json.NewEncoder(os.Stdout).Encode(result))
}

// drain measures from the first handler, which leaves out connecting, until all jobs are completed.
func (t turn) drain(count, priorities int) measurement {
	for first := 0; first < count; first += bulkSize {
		t.direct.add(first, min(bulkSize, count-first), priorities)
	}
	t.direct.prepare()
	meter := sync.OnceValue(startMeter)
	worker := t.far.worker(func() { meter() })
	completed, unsubscribe := worker.SubscribeConfig(&river.SubscribeConfig{
		ChanSize: count,
		Kinds:    []river.EventKind{river.EventKindJobCompleted},
	})
	defer unsubscribe()
	check(worker.Start(ctx))
	for range count {
		<-completed
	}
	result := meter()(count)
	check(worker.Stop(ctx))
	t.direct.expectUnfinished(0)
	return result
}

// publish keeps a number of calls in flight, each with size jobs.
func (t turn) publish(calls, size int, length time.Duration) measurement {
	var count atomic.Int64
	var callers sync.WaitGroup
	readMeter, end := startMeter(), time.Now().Add(length)
	for range calls {
		callers.Go(func() {
			for more := true; more; more = time.Now().Before(end) {
				t.far.add(int(count.Add(int64(size)))-size, size, 1)
			}
		})
	}
	callers.Wait()
	result := readMeter(int(count.Load()))
	t.direct.expectUnfinished(result.Messages)
	return result
}

func (t turn) latency(length, rest time.Duration) measurement {
	arrivals := make(chan time.Time, 1)
	worker := t.far.worker(func() { arrivals <- time.Now() })
	check(worker.Start(ctx))
	send := func() float64 {
		time.Sleep(rest + rand.N(20*time.Millisecond))
		start := time.Now()
		t.far.add(0, 1, 1)
		return (<-arrivals).Sub(start).Seconds()
	}
	// The first jobs wait for the connections of the worker.
	send()
	send()
	readMeter, end := startMeter(), time.Now().Add(length)
	samples := []float64{send()}
	for time.Now().Before(end) {
		samples = append(samples, send())
	}
	result := readMeter(len(samples))
	result.Samples = samples
	check(worker.Stop(ctx))
	return result
}

func startMeter() func(messages int) measurement {
	start, cpu := time.Now(), cpuTime()
	return func(messages int) measurement {
		return measurement{Messages: messages, Seconds: time.Since(start).Seconds(), CPUSeconds: (cpuTime() - cpu).Seconds()}
	}
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
