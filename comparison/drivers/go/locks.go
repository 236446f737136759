package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3/concurrency"
)

var (
	waiters = flag.Int("waiters", 10, "with --op lock, the goroutines that compete for the lock named --prefix")
	hold    = flag.Float64("hold", 0, "with --op lock, seconds for which the lock is held")
)

const (
	lockTTL = 10
	// Waiters start this far apart, so that their first arrivals have an order.
	arrivalGap = 2 * time.Millisecond
)

// A turn is one request for the lock. Times are Unix seconds; Served is nil if the run ended first.
type turn struct {
	Waiter  int      `json:"waiter"`
	Arrived float64  `json:"arrived"`
	Served  *float64 `json:"served"`
}

// contendForLock runs the workload of bench/lock_load.py on etcd's concurrency.Mutex, and prints the same output.
func contendForLock() {
	connected := openNode(strings.Split(*endpoints, ","), *clients).stores
	// A session can wait only once for a lock, so each waiter needs its own.
	sessions := make([]*concurrency.Session, *waiters)
	inParallel(*waiters, func(waiter int) {
		session, err := concurrency.NewSession(connected[waiter%*clients].(etcd).client, concurrency.WithTTL(lockTTL))
		exitOn(err)
		sessions[waiter] = session
	})
	ctx, stop := context.WithCancel(context.Background())
	go func() {
		time.Sleep(time.Duration(*waiters) * arrivalGap)
		fmt.Println("ready")
		_, _ = io.Copy(io.Discard, os.Stdin)
		stop()
	}()
	var guard sync.Mutex
	var turns []*turn
	inParallel(*waiters, func(waiter int) {
		time.Sleep(time.Duration(waiter) * arrivalGap)
		mutex := concurrency.NewMutex(sessions[waiter], *prefix)
		for ctx.Err() == nil {
			current := &turn{Waiter: waiter, Arrived: unixSeconds()}
			guard.Lock()
			turns = append(turns, current)
			guard.Unlock()
			err := mutex.Lock(ctx)
			if ctx.Err() != nil {
				break
			}
			exitOn(err)
			served := unixSeconds()
			current.Served = &served
			time.Sleep(seconds(*hold))
			exitOn(mutex.Unlock(context.Background()))
		}
		exitOn(sessions[waiter].Close())
	})
	exitOn(json.NewEncoder(os.Stdout).Encode(turns))
}

func inParallel(count int, work func(int)) {
	var group sync.WaitGroup
	for index := 0; index < count; index++ {
		group.Add(1)
		go func(index int) {
			defer group.Done()
			work(index)
		}(index)
	}
	group.Wait()
}

func unixSeconds() float64 { return float64(time.Now().UnixNano()) / 1e9 }

func exitOn(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
