import java.time.Duration;
import java.util.*;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.errors.StreamsUncaughtExceptionHandler.StreamThreadExceptionResponse;
import org.apache.kafka.streams.kstream.*;
import org.apache.kafka.streams.state.Stores;

/**
 * Counts words with Kafka Streams, exactly once. A thread fails inside a transaction, and a second
 * run restores the counts from their changelog. Each word must get the counts 1, 2, 3 and so on.
 */
public class Job {
    static final int WORDS = 10, RECORDS_PER_RUN = 5000;
    static final AtomicInteger counted = new AtomicInteger();

    public static void main(String[] args) throws Exception {
        Map<String, Object> servers = Map.of("bootstrap.servers", args[0]);
        try (var admin = Admin.create(servers)) {
            admin.createTopics(List.of(
                new NewTopic("words", 2, (short) -1), new NewTopic("counts", 2, (short) -1)))
                .all().get();
        }
        var settings = new HashMap<>(servers);
        settings.putAll(Map.of("group.id", "checker", "auto.offset.reset", "earliest",
            "isolation.level", "read_committed"));
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new LongDeserializer());
        consumer.subscribe(List.of("counts"));
        var counts = new HashMap<String, Long>();
        for (int run = 1; run <= 2; run++) {
            try (var producer =
                     new KafkaProducer<>(servers, new StringSerializer(), new StringSerializer())) {
                for (int number = 0; number < RECORDS_PER_RUN; number++) {
                    producer.send(new ProducerRecord<>("words", "" + number, "w" + number % WORDS));
                }
            }
            try (var streams = start(args[0], args[1] + "/" + run)) {
                while (counts.values().stream().mapToLong(it -> it).sum() < run * RECORDS_PER_RUN) {
                    check(consumer.poll(Duration.ofMillis(200)), counts);
                }
            }
        }
        check(consumer.poll(Duration.ofSeconds(2)), counts);
        var expected = Collections.nCopies(WORDS, 2L * RECORDS_PER_RUN / WORDS);
        if (!expected.equals(List.copyOf(counts.values()))) throw new AssertionError(counts);
        System.out.println("result: 10000 words counted once each, across a failed thread and a restore");
        System.exit(0);
    }

    static KafkaStreams start(String servers, String directory) {
        var builder = new StreamsBuilder();
        builder.stream("words", Consumed.with(Serdes.String(), Serdes.String()))
            .groupBy((key, word) -> word, Grouped.with(Serdes.String(), Serdes.String()))
            .count(Materialized.as(Stores.inMemoryKeyValueStore("counts")))
            .toStream()
            .peek((word, count) -> {
                if (counted.incrementAndGet() == 2500) throw new IllegalStateException("planned");
            })
            .to("counts", Produced.with(Serdes.String(), Serdes.Long()));
        var settings = new Properties();
        settings.putAll(Map.of("bootstrap.servers", servers, "application.id", "counter",
            "processing.guarantee", "exactly_once_v2", "statestore.cache.max.bytes", 0,
            "state.dir", directory, "repartition.purge.interval.ms", 200,
            "session.timeout.ms", 10_000, "transaction.timeout.ms", 30_000));
        var streams = new KafkaStreams(builder.build(), settings);
        streams.setUncaughtExceptionHandler(error -> StreamThreadExceptionResponse.REPLACE_THREAD);
        streams.start();
        return streams;
    }

    static void check(ConsumerRecords<String, Long> records, Map<String, Long> counts) {
        for (var record : records) {
            long expected = counts.merge(record.key(), 1L, Long::sum);
            if (record.value() != expected) {
                System.out.println("expected the count " + expected + ", found " + record);
                Runtime.getRuntime().halt(1);
            }
        }
    }
}
