//! Runs the service against the Kafka at `BOOTSTRAP_SERVERS`, or against `annals serve`.

fn main() -> rdkafka::error::KafkaResult<()> {
    let servers = std::env::var("BOOTSTRAP_SERVERS");
    let billing = billing::Billing::start(servers.as_deref().unwrap_or("127.0.0.1:9092"))?;
    loop {
        billing.bill_next()?;
    }
}
