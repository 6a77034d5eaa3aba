import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;
import org.junit.jupiter.api.Test;

class OrdersTest {
    @Test
    void anOrderIsStoredOnceAlthoughItsResponseIsLost() throws Exception {
        try (var kafka = new Annals("--topic", "orders:1");
                var producer = new KafkaProducer<>(
                        Map.of("bootstrap.servers", kafka.bootstrapServers), new StringSerializer(), new StringSerializer())) {
            kafka.fault("""
                    {"fault": "lost_response", "on": {"request": "Produce"}}""");
            producer.send(new ProducerRecord<>("orders", "41")).get();
            assertEquals(1, producer.send(new ProducerRecord<>("orders", "42")).get().offset());

            var retries = producer.metrics().entrySet().stream().filter(it -> it.getKey().name().equals("record-retry-total"));
            assertEquals(1.0, retries.findFirst().orElseThrow().getValue().metricValue());
        }
    }
}
