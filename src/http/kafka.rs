//! The metrics of the Kafka servers of a broker.

use super::metrics::{encode_family, to_buckets};
use crate::broker::Broker;
use crate::kafka::server::{Figures, Stats};
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet};
use prometheus_client::metrics::MetricType::{Counter, Gauge, Histogram};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;
use std::fmt;
use std::sync::Arc;

/// Encodes nothing for a broker that has never had a server.
pub(super) fn encode_metrics(broker: &Broker, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let Some(figures) = Stats::find(broker).map(|stats| stats.lock().clone()) else {
        return Ok(());
    };
    encode_requests(&figures, encoder)?;
    for (name, help, value) in [
        (
            "annals_kafka_connections",
            "The open connections",
            figures.open_connections,
        ),
        (
            "annals_kafka_connections_max",
            "The most connections",
            figures.connections_max,
        ),
    ] {
        let gauge = encoder.encode_descriptor(name, help, None, Gauge)?;
        ConstGauge::new(value).encode(gauge)?;
    }
    let logins = [
        ("success", figures.logins),
        ("failure", figures.failed_logins),
    ];
    let logins = logins.map(|(result, count)| (vec![("result", result.to_owned())], count));
    let help = "Attempts to log in";
    encode_family(encoder, Counter, "annals_kafka_logins", help, logins)?;

    let label = |user: &Option<Arc<str>>| ("user", user.as_deref().unwrap_or_default().to_owned());
    let denials = figures.denials.iter();
    let denials = denials.map(|(user, count)| (vec![label(user)], *count));
    let help = "How often access was denied";
    encode_family(encoder, Counter, "annals_kafka_denials", help, denials)?;
    let refusals = (figures.limit_refusals.iter())
        .map(|((user, limit), count)| (vec![label(user), ("limit", (*limit).to_owned())], *count));
    let help = "How often a client was refused because of a limit";
    let name = "annals_kafka_limit_refusals";
    encode_family(encoder, Counter, name, help, refusals)?;

    let certificates = figures.certificates.iter();
    let certificates =
        certificates.map(|(address, it)| (vec![("listener", address.to_string())], it));
    let times = (certificates.clone()).map(|(labels, it)| (labels, it.time_left().as_secs()));
    let help = "The time until the certificate expires";
    let name = "annals_kafka_certificate_valid_seconds";
    encode_family(encoder, Gauge, name, help, times)?;
    let due = certificates.map(|(labels, it)| (labels, it.is_due().into()));
    let help = "1 if the certificate should have been renewed";
    encode_family(encoder, Gauge, "annals_kafka_certificate_due", help, due)
}

fn encode_requests(figures: &Figures, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let all = figures.requests.iter();
    let all = all.map(|(name, requests)| (vec![("api", (*name).to_owned())], requests));
    let (name, help) = ("annals_kafka_request_duration", "The times of requests");
    let mut family = encoder.encode_descriptor(name, help, Some(&Unit::Seconds), Histogram)?;
    for (labels, requests) in all.clone() {
        let times = &requests.times;
        let (sum, buckets) = (times.sum.as_secs_f64(), to_buckets(times));
        let mut histogram = family.encode_family(&labels)?;
        histogram.encode_histogram::<NoLabelSet>(sum, times.count, &buckets, None)?;
    }
    let received = all.clone().map(|(labels, it)| (labels, it.received_bytes));
    let help = "The bytes of requests";
    let name = "annals_kafka_received_bytes";
    encode_family(encoder, Counter, name, help, received)?;
    let sent = all.clone().map(|(labels, it)| (labels, it.sent_bytes));
    let help = "The bytes of responses";
    encode_family(encoder, Counter, "annals_kafka_sent_bytes", help, sent)?;
    let errors = all.flat_map(|(labels, requests)| {
        requests.errors.iter().map(move |(code, count)| {
            let mut labels = labels.clone();
            labels.push(("code", code.to_string()));
            (labels, *count)
        })
    });
    let help = "The responses that had this error code of Kafka's protocol";
    encode_family(encoder, Counter, "annals_kafka_errors", help, errors)
}
