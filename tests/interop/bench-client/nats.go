//go:build nats

package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/synadia-io/orbit.go/jetstreamext"
)

func init() { systems["nats"] = createStreams }

// A stream has the name of its only subject. The client is connected to its leader.
type stream struct {
	js   jetstream.JetStream
	name string
}

func connect(servers string) (js jetstream.JetStream) {
	eventually(func() error {
		connection, err := nats.Connect(servers, nats.WriteBufferSize(1<<20))
		if err == nil {
			js, err = jetstream.New(connection, jetstream.WithDefaultTimeout(time.Minute))
		}
		return err
	})
	return js
}

// The servers are named by their addresses. Each leads one of the streams.
func createStreams(servers []string, topic string, count, _ int) ([]partition, func()) {
	admin := connect(strings.Join(servers, ","))
	var names []string
	var partitions []partition
	for number := range count {
		name := fmt.Sprintf("%s-%d", topic, number)
		config := jetstream.StreamConfig{Name: name, Replicas: replicas, AllowBatchPublish: true}
		leader := ""
		eventually(func() error {
			// A cluster without a leader does not respond.
			ctx, cancel := context.WithTimeout(context.Background(), 250*time.Millisecond)
			defer cancel()
			created, err := admin.CreateOrUpdateStream(ctx, config)
			if err != nil {
				return err
			}
			leader = created.CachedInfo().Cluster.Leader
			if count > 1 && leader != servers[number] {
				request := fmt.Appendf(nil, `{"placement": {"preferred": %q}}`, servers[number])
				_, err = admin.Conn().RequestWithContext(ctx, "$JS.API.STREAM.LEADER.STEPDOWN."+name, request)
				leader = ""
			}
			if leader == "" {
				return errors.Join(err, errors.New("the stream does not have its leader"))
			}
			return nil
		})
		names = append(names, name)
		partitions = append(partitions, &stream{connect(leader), name})
	}
	return partitions, func() {
		for _, name := range names {
			check(admin.DeleteStream(context.Background(), name))
		}
	}
}

func (s *stream) write(value []byte) error {
	_, err := s.js.Publish(context.Background(), s.name, value)
	return err
}

// This is the "fast ingest" of NATS, which acknowledges many messages at once.
func (s *stream) produce(size int, next func([]byte) bool) error {
	// The server acknowledges at most 500 at once. Wider windows than this one are no faster.
	flow := jetstreamext.FastPublishFlowControl{Flow: 500, MaxOutstandingAcks: 16}
	publisher, err := jetstreamext.NewFastPublisher(s.js, flow)
	for value := make([]byte, size); err == nil && next(value); {
		_, err = publisher.Add(s.name, value)
	}
	if err == nil {
		_, err = publisher.Close(context.Background())
	}
	return err
}

func (s *stream) read(count uint64, take func([]byte)) error {
	found := must(s.js.Stream(context.Background(), s.name))
	if stored := found.CachedInfo().State.Msgs; stored != count {
		return fmt.Errorf("%d records were written, and %d are stored", count, stored)
	}
	consumer := must(found.OrderedConsumer(context.Background(), jetstream.OrderedConsumerConfig{}))
	messages := must(consumer.Messages(jetstream.PullMaxMessages(5000)))
	defer messages.Stop()
	for range count {
		take(must(messages.Next()).Data())
	}
	return nil
}
