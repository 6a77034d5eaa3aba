//! An ordinary service on rdkafka, which writes one invoice for each order. It knows nothing of
//! annals: only its tests, in `tests/billing.rs`, use it in place of a Kafka in a container.
//!
//! Run them with `cargo test`.

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaResult;
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer, ThreadedProducer};
use rdkafka::{ClientConfig, Message, Offset, TopicPartitionList};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Reads the topic "orders", and writes the topic "invoices".
pub struct Billing {
    orders: BaseConsumer,
    invoices: ThreadedProducer<DefaultProducerContext>,
}

impl Billing {
    /// Connects, and replaces an earlier instance of the service.
    pub fn start(bootstrap_servers: &str) -> KafkaResult<Self> {
        let invoices: ThreadedProducer<_> = ClientConfig::new()
            .set("bootstrap.servers", bootstrap_servers)
            .set("transactional.id", "billing")
            .create()?;
        invoices.init_transactions(TIMEOUT)?;
        let orders: BaseConsumer = ClientConfig::new()
            .set("bootstrap.servers", bootstrap_servers)
            .set("group.id", "billing")
            .set("enable.auto.commit", "false")
            .set("auto.offset.reset", "earliest")
            .create()?;
        orders.subscribe(&["orders"])?;
        Ok(Self { orders, invoices })
    }

    /// Waits for the next order, and writes its invoice. After an error, start the service anew.
    pub fn bill_next(&self) -> KafkaResult<()> {
        let order = self.orders.iter().next().expect("it has no end")?;
        let item = String::from_utf8_lossy(order.payload().unwrap_or_default());
        let text = format!("please pay for {item}");
        let mut next = TopicPartitionList::new();
        let offset = Offset::Offset(order.offset() + 1);
        next.add_partition_offset(order.topic(), order.partition(), offset)?;
        let group = self.orders.group_metadata().expect("it has a group");

        // The invoice and the offset after its order are stored together, or not at all.
        self.invoices.begin_transaction()?;
        let invoice = BaseRecord::<(), _>::to("invoices").payload(&text);
        self.invoices.send(invoice).map_err(|(error, _)| error)?;
        self.invoices
            .send_offsets_to_transaction(&next, &group, TIMEOUT)?;
        self.invoices.commit_transaction(TIMEOUT)
    }
}
