package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// Enough for the five requests of 1 MB that an idempotent producer may have in flight.
const bufferedBytes = 8 << 20

func init() { systems["kafka"] = createKafkaTopic }

// The producer is idempotent and has acks=all, which are the defaults.
type kafkaPartition struct {
	client *kgo.Client
	topic  string
	number int32
}

func createKafkaTopic(servers []string, name string, count, batchBytes int) ([]partition, func()) {
	linger := 10 * time.Millisecond
	if batchBytes == 0 {
		linger, batchBytes = 0, 1_000_000
	}
	connect := func() *kgo.Client {
		return must(kgo.NewClient(
			kgo.SeedBrokers(servers...),
			kgo.RecordPartitioner(kgo.ManualPartitioner()),
			kgo.ProducerBatchCompression(kgo.NoCompression()),
			kgo.ProducerLinger(linger),
			kgo.ProducerBatchMaxBytes(int32(batchBytes)),
			// `produce` has a limit of its own.
			kgo.MaxBufferedRecords(bufferedBytes),
			// The default pauses would be most of the time to the first write.
			kgo.RetryBackoffFn(func(int) time.Duration { return 10 * time.Millisecond }),
			kgo.MetadataMinAge(10*time.Millisecond),
			kgo.UnknownTopicRetries(-1),
		))
	}
	admin, topic := connect(), kmsg.NewCreateTopicsRequestTopic()
	topic.Topic, topic.NumPartitions, topic.ReplicationFactor = name, int32(count), replicas
	create := kmsg.NewPtrCreateTopicsRequest()
	create.Topics = append(create.Topics, topic)
	eventually(func() error {
		response, err := create.RequestWith(context.Background(), admin)
		if err != nil || response.Topics[0].ErrorCode == kerr.TopicAlreadyExists.Code {
			return err
		}
		return kerr.ErrorForCode(response.Topics[0].ErrorCode)
	})
	var partitions []partition
	for number := range int32(count) {
		partitions = append(partitions, &kafkaPartition{connect(), name, number})
	}
	return partitions, func() {
		remove := kmsg.NewPtrDeleteTopicsRequest()
		remove.TopicNames = []string{name}
		remove.Topics = []kmsg.DeleteTopicsRequestTopic{{Topic: &name}}
		check(kerr.ErrorForCode(must(remove.RequestWith(context.Background(), admin)).Topics[0].ErrorCode))
	}
}

func (p *kafkaPartition) write(value []byte) error {
	record := kgo.Record{Topic: p.topic, Partition: p.number, Value: value}
	return p.client.ProduceSync(context.Background(), &record).FirstErr()
}

// Records are reused in chunks, so that the client neither allocates nor waits for each of them.
func (p *kafkaPartition) produce(size int, next func([]byte) bool) error {
	const chunkCount = 32
	chunkLen := bufferedBytes / chunkCount / size
	free := make(chan []kgo.Record, chunkCount)
	for range chunkCount {
		chunk, memory := make([]kgo.Record, chunkLen), make([]byte, chunkLen*size)
		for index := range chunk {
			chunk[index].Value = memory[index*size:][:size]
		}
		free <- chunk
	}
	for {
		chunk, now := <-free, time.Now()
		done := func(record *kgo.Record, err error) {
			check(err)
			// The records of a partition are acknowledged in order.
			if record == &chunk[chunkLen-1] {
				free <- chunk
			}
		}
		for index := range chunk {
			value := chunk[index].Value
			if !next(value) {
				return p.client.Flush(context.Background())
			}
			chunk[index] = kgo.Record{Topic: p.topic, Partition: p.number, Value: value, Timestamp: now}
			p.client.Produce(context.Background(), &chunk[index], done)
		}
	}
}

func (p *kafkaPartition) read(count uint64, take func([]byte)) (err error) {
	start := map[int32]kgo.Offset{p.number: kgo.NewOffset().At(0)}
	p.client.AddConsumePartitions(map[string]map[int32]kgo.Offset{p.topic: start})
	defer p.client.Close()
	for read := uint64(0); read < count && err == nil; {
		p.client.PollFetches(context.Background()).EachPartition(func(it kgo.FetchTopicPartition) {
			err = errors.Join(err, it.Err)
			if uint64(it.HighWatermark) > count {
				err = fmt.Errorf("%d records were written, and %d are stored", count, it.HighWatermark)
			}
			for _, record := range it.Records {
				take(record.Value)
				read++
			}
		})
	}
	return err
}
