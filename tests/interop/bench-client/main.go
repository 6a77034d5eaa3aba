// The client of cluster_bench.py, for Kafka's protocol and for NATS JetStream.
//
// Usage: bench-client kafka|nats SERVERS wait|produce TOPIC RECORD-BYTES BATCH-BYTES SECONDS
//
// It creates a topic with three replicas and writes to it for the given time. With `wait`, it has
// one partition, and waits for each record. With `produce`, it fills three partitions as fast as
// the brokers acknowledge. Then it reads all records back, compares them, and deletes the topic.
//
// It prints the line "started" when the first records are acknowledged, and a line of JSON when
// the last ones are.
package main

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

const replicas = 3

// The longest time for anything but the load itself.
const timeout = 3 * time.Minute

// A partition of a topic, or a stream of NATS, with a connection of its own.
type partition interface {
	// Writes a record, and waits until it is acknowledged.
	write(value []byte) error
	// Writes records until `next` returns false, and waits until all are acknowledged.
	produce(size int, next func(value []byte) bool) error
	// Passes the first `count` records to `take`, and fails if the partition has another number.
	read(count uint64, take func(value []byte)) error
}

// Creates a topic. The returned function deletes it. If `batchBytes` is 0, no record lingers.
type createTopic func(servers []string, name string, partitions, batchBytes int) ([]partition, func())

var systems = map[string]createTopic{}

// The values of one partition: the number of the record, followed by random bytes.
type values struct {
	random []byte
	count  uint64
}

func (v *values) next(value []byte) []byte {
	copy(value, v.random)
	binary.BigEndian.PutUint64(value, v.count)
	v.count++
	return value
}

func main() {
	if len(os.Args) != 8 || systems[os.Args[1]] == nil {
		log.Fatal("usage: bench-client kafka|nats SERVERS wait|produce TOPIC RECORD-BYTES BATCH-BYTES SECONDS")
	}
	waits, size := os.Args[3] == "wait", must(strconv.Atoi(os.Args[5]))
	batchBytes := must(strconv.Atoi(os.Args[6]))
	duration := must(time.ParseDuration(os.Args[7] + "s"))
	// The client shares the processor with the brokers, so it trades memory for time.
	debug.SetGCPercent(800)
	time.AfterFunc(duration+timeout, func() { log.Fatal("the brokers take too long") })

	count := 3
	if waits {
		count, batchBytes = 1, 0
	}
	partitions, remove := systems[os.Args[1]](strings.Split(os.Args[2], ","), os.Args[4], count, batchBytes)
	random := make([]byte, size)
	must(rand.NewChaCha8([32]byte{}).Read(random))
	written := make([]*values, count)
	inParallel(partitions, func(index int, it partition) error {
		written[index] = &values{random: random}
		return it.write(written[index].next(make([]byte, size)))
	})
	fmt.Println("started")

	result, start := map[string]float64{}, time.Now()
	if waits {
		millis := waitForEach(partitions[0], written[0], duration)
		result["median_ms"], result["p99_ms"] = millis[len(millis)/2], millis[len(millis)*99/100]
	} else {
		inParallel(partitions, func(index int, it partition) error {
			// A copy, so that the goroutines do not write to one cache line.
			own := *written[index]
			defer func() { written[index] = &own }()
			return it.produce(size, func(value []byte) bool {
				// Reading the clock for each record would cost more than filling it.
				if own.count%256 == 0 && time.Since(start) > duration {
					return false
				}
				own.next(value)
				return true
			})
		})
	}
	result["seconds"] = time.Since(start).Seconds()
	for _, it := range written {
		result["records"] += float64(it.count - 1)
	}
	check(json.NewEncoder(os.Stdout).Encode(result))

	inParallel(partitions, func(index int, it partition) error {
		expected, buffer := values{random: random}, make([]byte, size)
		return it.read(written[index].count, func(value []byte) {
			if !bytes.Equal(value, expected.next(buffer)) {
				log.Fatalf("record %d of partition %d is not what was written", expected.count-1, index)
			}
		})
	})
	remove()
}

// Returns the sorted times of the writes, in milliseconds.
func waitForEach(to partition, written *values, duration time.Duration) (millis []float64) {
	value, end := make([]byte, len(written.random)), time.Now().Add(duration)
	for len(millis) == 0 || time.Now().Before(end) {
		start := time.Now()
		check(to.write(written.next(value)))
		millis = append(millis, 1000*time.Since(start).Seconds())
	}
	slices.Sort(millis)
	return millis
}

func inParallel(partitions []partition, work func(int, partition) error) {
	var group sync.WaitGroup
	for index, it := range partitions {
		group.Go(func() { check(work(index, it)) })
	}
	group.Wait()
}

// Repeats an attempt while the cluster is starting.
func eventually(attempt func() error) {
	start := time.Now()
	for err := attempt(); err != nil; err = attempt() {
		if time.Since(start) > timeout/2 {
			log.Fatal(err)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

func check(err error) {
	if err != nil {
		log.Output(2, err.Error())
		os.Exit(1)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
