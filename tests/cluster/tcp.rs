//! Brokers and programs reach each other over TCP and TLS, and strangers stay out.

use crate::servers::values;
use crate::support::ports::reserve_address;
use crate::support::wait::wait_for;
use annals::cluster::{Cluster, Tls};
use annals::{Broker, BrokerOptions, ErrorKind, Record, Result, TopicOptions};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// The certificates of this test, or those of others who call themselves the same.
fn certificates(owner: &str) -> Tls {
    let read = |name| std::fs::read(format!("tests/certificates/{owner}/{name}.pem")).unwrap();
    Tls::from_pem(read("ca"), read("cert"), read("key")).unwrap()
}

#[test]
fn brokers_find_each_other_over_tcp() {
    for tls in [None, Some(certificates("cluster"))] {
        let addresses = [(); 4].map(|()| reserve_address());
        let open = |number: usize| {
            let address = &addresses[number - 1];
            let cluster = match tls.clone() {
                None => Cluster::tcp(number as u32, address),
                Some(tls) => Cluster::tls(number as u32, address, tls),
            };
            BrokerOptions::new()
                .cluster(cluster.peers(&addresses[..3]))
                .open_in_memory()
                .unwrap()
        };
        let brokers = thread::scope(|scope| {
            [1, 2, 3]
                .map(|number| scope.spawn(move || open(number)))
                .map(|thread| thread.join().unwrap())
        });
        let orders = brokers[0]
            .create_topic("orders", TopicOptions::new())
            .unwrap();
        // More than one packet.
        let large = "x".repeat(500_000);
        for value in ["a", &large, "b"] {
            orders
                .partition(0)
                .unwrap()
                .append([Record::new(value)])
                .wait()
                .unwrap();
        }
        for broker in &brokers {
            assert_eq!(
                wait_for("copy", || Some(values(broker, "orders"))
                    .filter(|values| values.len() == 3)),
                ["a", &large, "b"]
            );
        }

        if tls.is_some() {
            // Nobody else gets in, and the error says why.
            let address = &addresses[3];
            for stranger in [
                Cluster::tcp(4, address),
                Cluster::tls(4, address, certificates("stranger")),
            ] {
                let stranger = stranger
                    .peers(&addresses[..1])
                    .open_timeout(Duration::from_secs(3));
                let error = BrokerOptions::new()
                    .cluster(stranger)
                    .open_in_memory()
                    .unwrap_err();
                assert!(
                    error.kind() == ErrorKind::Unavailable
                        && error.to_string().contains(&addresses[0]),
                    "{error}"
                );
            }
        }
        brokers.iter().for_each(|broker| broker.close().unwrap());
    }
}

#[test]
fn wrong_certificates_are_refused() {
    let read = |name: &str| std::fs::read(format!("tests/certificates/{name}.pem")).unwrap();
    let [authority, certificate, key, other_key] =
        ["cluster/ca", "cluster/cert", "cluster/key", "stranger/key"].map(read);
    for (authority, certificate, key, expected) in [
        (
            &b""[..],
            &certificate,
            &key,
            "the certificate of the authority",
        ),
        (&key, &certificate, &key, "the certificate of the authority"),
        (&authority, &key, &key, "the certificate of the broker"),
        (&authority, &certificate, &certificate, "the private key"),
        (
            &authority,
            &certificate,
            &other_key,
            "the certificate of the broker and its key",
        ),
    ] {
        let error = Tls::from_pem(authority, certificate, key).unwrap_err();
        assert!(
            error.kind() == ErrorKind::InvalidInput && error.to_string().starts_with(expected),
            "{error}"
        );
    }
}

#[test]
fn silent_strangers_cannot_keep_many_connections_open() {
    let address = reserve_address();
    let _broker = BrokerOptions::new()
        .cluster(Cluster::tcp(1, &address))
        .open_in_memory()
        .unwrap();
    // On a busy machine, the time for a handshake may be over first.
    wait_for("connection that is closed early", || {
        let start = Instant::now();
        let strangers: Vec<_> = (0..120)
            .map(|_| TcpStream::connect(&address).unwrap())
            .collect();
        assert_eq!(strangers[0].peek(&mut [0]).unwrap(), 0);
        (start.elapsed() < Duration::from_secs(2)).then_some(())
    });
}

/// A NAT is in between: the broker has another address, and cannot connect to the program.
#[test]
fn a_program_gets_its_response_on_the_connection_of_its_request() -> Result<()> {
    use std::io::{Read, Write};
    let own = reserve_address();
    let cluster = Cluster::tcp(1, "behind.invalid:7400").listen(&own);
    let _broker = Broker::options().cluster(cluster).open_in_memory()?;
    let nat = TcpListener::bind("127.0.0.1:0")?;
    let public = nat.local_addr()?.to_string();
    let returned = Arc::new(std::sync::Mutex::new(Vec::new()));
    let seen = returned.clone();
    thread::spawn(move || {
        for mut outer in nat.incoming().flatten() {
            let (mut inner, seen) = (TcpStream::connect(&own).unwrap(), seen.clone());
            let (mut from, mut to) = (outer.try_clone().unwrap(), inner.try_clone().unwrap());
            thread::spawn(move || std::io::copy(&mut from, &mut to));
            thread::spawn(move || {
                let mut buffer = [0; 4096];
                while let Ok(len @ 1..) = inner.read(&mut buffer) {
                    seen.lock().unwrap().extend_from_slice(&buffer[..len]);
                    let _ = outer.write_all(&buffer[..len]);
                }
            });
        }
    });
    let description = annals::cluster::Remote::connect(public, None)?.describe()?;
    assert_eq!(description.brokers[0].address, "behind.invalid:7400");
    assert!(String::from_utf8_lossy(&returned.lock().unwrap()).contains("behind.invalid"));
    Ok(())
}
