//! TLS, logins and permissions.

use super::*;
use annals::client::{ClientTls, Mechanism};
use annals::kafka::{Operation, ServerTls};

const MECHANISMS: [Mechanism; 3] = [
    Mechanism::Plain,
    Mechanism::ScramSha256,
    Mechanism::ScramSha512,
];

fn pem(name: &str) -> Vec<u8> {
    std::fs::read(format!("tests/certificates/{name}.pem")).unwrap()
}

fn trusting(authority: &str) -> ClientOptions {
    ClientOptions::new().tls(ClientTls::from_pem(pem(authority)).unwrap())
}

#[test]
fn each_mechanism_logs_in_over_tls_with_the_right_password() -> Result<()> {
    let tls = ServerTls::from_pem(pem("cluster/cert"), pem("cluster/key"))?;
    let served = Served::new(KafkaOptions::new().tls(tls).user("a=b,c", "secret"));
    let large = "x".repeat(300_000);
    for mechanism in MECHANISMS {
        let login = |password| trusting("cluster/ca").login(mechanism, "a=b,c", password);
        assert!(!format!("{:?}", login("secret")).contains("secret"));
        assert_eq!(
            kind(served.connect(login("wrong"))),
            ErrorKind::PermissionDenied
        );
        let broker = served.connect(login("secret"))?;
        let log = broker
            .create_topic(&mechanism.to_string(), TopicOptions::new())?
            .partition(0)?;
        log.append([Record::new(&large)]).wait()?;
        assert_eq!(values(&log), [&*large]);
    }
    let stranger = trusting("stranger/cert").login(Mechanism::Plain, "a=b,c", "secret");
    assert_eq!(kind(served.connect(stranger)), ErrorKind::PermissionDenied);
    for incomplete in [ClientOptions::new(), trusting("cluster/ca")] {
        let error = served.connect(incomplete).unwrap_err();
        assert!(
            error.to_string().contains("expect TLS or a login"),
            "{error}"
        );
    }
    Ok(())
}

/// `tests/interop/real-kafka/start.sh` asks for a login two ports above the plain one.
#[test]
fn each_mechanism_logs_in_when_connected_to_kafka() -> Result<()> {
    let served = Served::new(KafkaOptions::new().user("alice", "secret"));
    let address =
        crate::connect::foreign_address().map_or(served.server.address().to_string(), |plain| {
            let (host, port) = plain.rsplit_once(':').unwrap();
            format!("{host}:{}", port.parse::<u16>().unwrap() + 2)
        });
    for mechanism in MECHANISMS {
        let connect = |password| {
            ClientOptions::new()
                .login(mechanism, "alice", password)
                .connect(&address)
        };
        connect("secret")?.topics()?;
        assert_eq!(kind(connect("wrong")), ErrorKind::PermissionDenied);
    }
    Ok(())
}

#[test]
fn a_refusal_is_reported_at_once_and_stops_later_records() -> Result<()> {
    let options = KafkaOptions::new().user("reader", "secret");
    let served = Served::new(options.authorize(|access| access.operation == Operation::Read));
    served.broker.create_topic("t", TopicOptions::new())?;
    let broker =
        served.connect(ClientOptions::new().login(Mechanism::Plain, "reader", "secret"))?;
    let (topic, producer) = (broker.topic("t")?, broker.producer().build()?);
    assert_eq!(
        kind(producer.send(&topic, Record::new("x"))?.wait()),
        ErrorKind::PermissionDenied
    );
    assert_eq!(
        kind(producer.send(&topic, Record::new("y"))),
        ErrorKind::PermissionDenied
    );
    assert_eq!(kind(producer.flush().wait()), ErrorKind::PermissionDenied);
    assert_eq!(kind(broker.delete_topic("t")), ErrorKind::PermissionDenied);
    assert_eq!(values(&topic.partition(0)?), [""; 0]);
    broker.close()
}
