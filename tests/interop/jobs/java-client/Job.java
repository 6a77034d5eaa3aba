import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

/** Kafka's own client: each codec, both group protocols, transactions, and administration. */
public class Job {
    static final int COUNT = 1000;
    static String servers;

    public static void main(String[] args) throws Exception {
        servers = args[0];
        try (var admin = Admin.create(Map.of("bootstrap.servers", servers))) {
            var topics = List.of("orders", "copies");
            admin.createTopics(topics.stream().map(it -> new NewTopic(it, 3, (short) -1)).toList())
                .all().get();
            var sent = produce();
            for (var protocol : List.of("classic", "consumer")) {
                try (var consumer = consumer("orders", protocol)) {
                    check(sent.equals(read(consumer, sent.size())), protocol + " reads all");
                    consumer.commitSync();
                    var group = consumer.groupMetadata().groupId();
                    var found = admin.describeConsumerGroups(List.of(group)).all().get().get(group);
                    check(found.members().size() == 1, "the group has its member");
                    var offsets = admin.listConsumerGroupOffsets(group)
                        .partitionsToOffsetAndMetadata().get().values();
                    check(offsets.stream().mapToLong(it -> it.offset()).sum() == sent.size(),
                        "the offsets are committed");
                }
            }
            transact(admin);
            admin.deleteTopics(topics).all().get();
        }
        System.out.println("result: 5 codecs, both group protocols, transactions and administration");
    }

    static List<String> produce() throws Exception {
        var sent = new ArrayList<String>();
        for (var codec : List.of("none", "gzip", "snappy", "lz4", "zstd")) {
            try (var producer = producer(Map.of("compression.type", codec, "linger.ms", 50))) {
                var results = new ArrayList<java.util.concurrent.Future<RecordMetadata>>();
                for (int number = 0; number < COUNT; number++) {
                    var value = codec + number + " compresses well".repeat(10);
                    sent.add(value);
                    results.add(producer.send(new ProducerRecord<>("orders", "" + number, value)));
                }
                for (var result : results) result.get();
                var rate = producer.metrics().entrySet().stream()
                    .filter(it -> it.getKey().name().equals("compression-rate-avg"))
                    .mapToDouble(it -> (double) it.getValue().metricValue()).sum();
                check(codec.equals("none") || rate < 0.7, codec + " compresses");
            }
        }
        Collections.sort(sent);
        return sent;
    }

    /** Aborts one transaction and commits another one. Only that one's record and offset count. */
    static void transact(Admin admin) throws Exception {
        var source = new TopicPartition("orders", 0);
        try (var producer = producer(Map.of("transactional.id", "copier"));
             var consumer = consumer("copies", "classic")) {
            producer.initTransactions();
            for (var value : List.of("aborted", "committed")) {
                producer.beginTransaction();
                producer.send(new ProducerRecord<>("copies", "key", value)).get();
                var offsets = Map.of(source, new OffsetAndMetadata(value.length()));
                producer.sendOffsetsToTransaction(offsets, consumer.groupMetadata());
                if (value.equals("aborted")) producer.abortTransaction();
                else producer.commitTransaction();
            }
            check(read(consumer, 1).equals(List.of("committed")), "only the commit is visible");
            var offset = consumer.committed(Set.of(source)).get(source).offset();
            check(offset == "committed".length(), "the offset is that of the commit");
            var state = admin.describeTransactions(List.of("copier")).all().get().get("copier");
            check(state.state() == TransactionState.COMPLETE_COMMIT, "the transaction is complete");
        }
    }

    static Producer<String, String> producer(Map<String, Object> settings) {
        var all = new HashMap<>(settings);
        all.put("bootstrap.servers", servers);
        return new KafkaProducer<>(all, new StringSerializer(), new StringSerializer());
    }

    static Consumer<String, String> consumer(String topic, String protocol) {
        Map<String, Object> settings = Map.of("bootstrap.servers", servers,
            "group.id", topic + "-" + protocol, "group.protocol", protocol,
            "auto.offset.reset", "earliest", "isolation.level", "read_committed");
        var consumer =
            new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        return consumer;
    }

    static List<String> read(Consumer<String, String> consumer, int count) {
        var values = new ArrayList<String>();
        while (values.size() < count) {
            consumer.poll(Duration.ofMillis(200)).forEach(it -> values.add(it.value()));
        }
        Collections.sort(values);
        return values;
    }

    static void check(boolean holds, String expected) {
        if (!holds) throw new AssertionError("expected: " + expected);
    }
}
