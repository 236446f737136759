package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
)

var watchers = flag.Int("watchers", 1000, "with --op watch, the watches of --prefix")

// A put to a cluster without a leader can hang until its timeout, so it is repeated at this interval.
const putRetry = 200 * time.Millisecond

// followPrefix runs the workload of bench/watch_load.py on etcd, and prints the same output.
func followPrefix() {
	connected := openNode(strings.Split(*endpoints, ","), 1+*clients).stores
	writer, value := connected[0], strings.Repeat("v", *valueSize)
	inParallel(fillers, func(lane int) {
		for number := lane; number < *keys; number += fillers {
			exitOn(writer.put(context.Background(), *prefix+strconv.Itoa(number), value))
		}
	})
	var lacking sync.WaitGroup
	inParallel(*watchers, func(watcher int) {
		client := connected[1+watcher%*clients].(etcd).client
		events := client.Watch(context.Background(), *prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		<-events
		go func() {
			last := value
			for reply := range events {
				exitOn(reply.Err())
				for _, event := range reply.Events {
					if found := string(event.Kv.Value); found != last { // A repeated put may be applied twice.
						last = found
						lacking.Done()
					}
				}
			}
		}()
	})
	fmt.Println("ready")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		number, err := strconv.Atoi(lines.Text())
		exitOn(err)
		began := time.Now()
		lacking.Add(*watchers)
		for isWritten := false; !isWritten; {
			ctx, cancel := context.WithTimeout(context.Background(), putRetry)
			isWritten = writer.put(ctx, *prefix+strconv.Itoa(number%*keys), fmt.Sprintf("%-*d", *valueSize, number)) == nil
			cancel()
		}
		lacking.Wait()
		fmt.Println(time.Since(began).Seconds())
	}
}
