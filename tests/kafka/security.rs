//! Logins, permissions and TLS.

use crate::client::*;
use crate::{Fixture, admin};
use annals::kafka::{KafkaOptions, Listener, Operation, Resource, ServerTls};
use annals::{Broker, ErrorKind};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use kafka_wire::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use kafka_wire::*;
use ring::{digest, hmac, pbkdf2};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

pub fn with_alice() -> KafkaOptions {
    KafkaOptions::new().user("alice", "secret")
}

fn handshake(mechanism: &str) -> SaslHandshakeRequest {
    message!(SaslHandshakeRequest {
        mechanism: mechanism.into()
    })
}

/// The server's message, or the error code.
fn exchange(client: &mut Client<impl Read + Write>, token: &str) -> Result<String, i16> {
    let request = message!(SaslAuthenticateRequest {
        auth_bytes: token.to_owned().into()
    });
    let response = client.call(2, request);
    match response.error_code {
        0 => Ok(String::from_utf8(response.auth_bytes.to_vec()).unwrap()),
        code => Err(code),
    }
}

pub fn plain(client: &mut Client<impl Read + Write>, token: &str) -> Result<(), i16> {
    assert_eq!(client.call(1, handshake("PLAIN")).error_code, 0);
    exchange(client, token).map(drop)
}

pub fn logged_in(fixture: &Fixture, user: &str) -> Client {
    let mut client = fixture.client();
    plain(&mut client, &format!("\0{user}\0secret")).unwrap();
    client
}

fn salted(password: &str, salt: &[u8]) -> [u8; 64] {
    let (mut salted, iterations) = ([0; 64], 4096.try_into().unwrap());
    let algorithm = pbkdf2::PBKDF2_HMAC_SHA512;
    pbkdf2::derive(
        algorithm,
        iterations,
        salt,
        password.as_bytes(),
        &mut salted,
    );
    salted
}

fn scram_512(client: &mut Client, user: &str, password: &str) -> Result<(), i16> {
    let sign = |key: &[u8], text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA512, key), text.as_bytes())
    };
    assert_eq!(client.call(1, handshake("SCRAM-SHA-512")).error_code, 0);
    let first = format!("n={user},r=abc");
    let challenge = exchange(client, &format!("n,,{first}")).expect("no user is revealed");
    let [nonce, salt, "i=4096"] = challenge.split(',').collect::<Vec<_>>()[..] else {
        panic!("{challenge}");
    };
    let salted = salted(password, &BASE64.decode(&salt[2..]).unwrap());
    let transcript = format!("{first},{challenge},c=biws,{nonce}");
    let key = sign(&salted, "Client Key");
    let signature = sign(
        digest::digest(&digest::SHA512, key.as_ref()).as_ref(),
        &transcript,
    );
    let pairs = key.as_ref().iter().zip(signature.as_ref());
    let proof = BASE64.encode(pairs.map(|(a, b)| a ^ b).collect::<Vec<_>>());
    let last = exchange(client, &format!("c=biws,{nonce},p={proof}"))?;
    let expected = sign(sign(&salted, "Server Key").as_ref(), &transcript);
    assert_eq!(last, format!("v={}", BASE64.encode(expected)));
    Ok(())
}

#[test]
fn before_the_login_only_versions_are_served() {
    let fixture = Fixture::with(with_alice());
    let mut client = fixture.client();
    assert_eq!(client.call(3, ApiVersionsRequest::default()).error_code, 0);
    client.send(12, &metadata("orders"));
    assert!(client.is_closed());

    // In the middle of a login, too.
    let mut client = fixture.client();
    client.call(1, handshake("SCRAM-SHA-256"));
    exchange(&mut client, "n,,n=alice,r=abc").unwrap();
    client.send(9, &produce("orders", 0, batch()));
    assert!(client.is_closed());

    let mut client = fixture.client();
    assert_eq!(exchange(&mut client, "\0alice\0secret"), Err(34));
    assert!(client.is_closed());

    let mut client = fixture.client();
    let response = client.call(1, handshake("GSSAPI"));
    assert_eq!((response.error_code, response.mechanisms.len()), (33, 3));
    assert!(client.is_closed());

    // A stranger cannot make the server allocate much.
    let mut client = fixture.client();
    client.stream.write_all(&[0, 1, 0, 0]).unwrap();
    assert!(client.is_closed());
}

#[test]
fn only_the_right_password_logs_in() {
    let fixture = Fixture::with(with_alice());
    for token in [
        "\0alice\0wrong",
        "\0alice\0",
        "\0alice\0secret\0",
        "\0bob\0secret",
        "\0bob\0",
        "bob\0alice\0secret",
        "",
    ] {
        let mut client = fixture.client();
        assert_eq!(plain(&mut client, token), Err(58), "{token:?}");
        assert!(client.is_closed());
    }
    for (user, password) in [("alice", "wrong"), ("bob", "secret")] {
        let mut client = fixture.client();
        assert_eq!(scram_512(&mut client, user, password), Err(58));
        assert!(client.is_closed());
    }
    let mut client = fixture.client();
    scram_512(&mut client, "alice", "secret").unwrap();
    assert_eq!(client.produce("orders", 0, large_batch(100_000)), (0, 0));
    // A client cannot become another user.
    assert_eq!(client.call(1, handshake("PLAIN")).error_code, 34);
}

#[test]
fn after_the_old_handshake_the_login_has_no_headers() {
    let fixture = Fixture::with(with_alice());
    for (token, reply) in [("\0alice\0wrong", None), ("\0alice\0secret", Some(vec![]))] {
        let mut client = fixture.client();
        assert_eq!(client.call(0, handshake("PLAIN")).error_code, 0);
        client.write_frame(token.as_bytes());
        assert_eq!(client.read_frame(), reply);
        if reply.is_some() {
            assert_eq!(client.topic_names(), ["orders"]);
        }
    }
}

#[test]
fn a_user_can_do_only_what_the_program_allows() {
    let users = with_alice()
        .user("reader", "secret")
        .user("writer", "secret");
    let fixture = Fixture::with(users.authorize(|access| {
        assert!(access.address.ip().is_loopback());
        matches!(
            (access.user.unwrap(), access.operation, access.resource),
            ("alice", ..)
                | ("reader", Operation::Read, Resource::Topic("orders"))
                | (
                    "writer",
                    Operation::Write,
                    Resource::Topic("orders" | "new")
                )
        )
    }));
    let [mut alice, mut reader, mut writer] =
        ["alice", "reader", "writer"].map(|user| logged_in(&fixture, user));
    let (hidden, orders) = (
        alice.topic("hidden").topic_id,
        alice.topic("orders").topic_id,
    );

    assert_eq!(writer.produce("orders", 0, batch()), (0, 0));
    assert_eq!(reader.produce("orders", 0, batch()), (29, -1));
    assert_eq!(reader.fetch("orders", 0, 0).high_watermark, 3);
    assert_eq!(writer.fetch("orders", 0, 0).error_code, 29);
    for id in [hidden, orders] {
        let mut by_id = fetch("", 0, 0);
        by_id.topics[0].topic_id = id;
        assert_eq!(fetched(writer.call(17, by_id)).error_code, 29);
    }

    // The answer does not tell whether a topic exists.
    assert_eq!(reader.topic_names(), ["orders"]);
    for name in ["hidden", "none", "new"] {
        assert_eq!(writer.topic(name).error_code, 29);
        assert_eq!(reader.offset(name, 0, -1).0, 29);
        assert_eq!(
            reader.call(4, admin::describe(2, name)).results[0].error_code,
            29
        );
    }
    let by_id = message!(delete_topics_request::DeleteTopicState { topic_id: orders });
    let by_id = message!(DeleteTopicsRequest {
        topics: vec![by_id]
    });
    let codes = [
        writer.call(7, admin::create("new", 1, &[])).topics[0].error_code,
        writer.call(5, admin::delete("orders")).responses[0].error_code,
        writer.call(6, by_id).responses[0].error_code,
        writer.call(3, admin::grow("orders", 9)).results[0].error_code,
        writer.call(1, admin::alter("orders", &[])).responses[0].error_code,
        writer.call(2, admin::delete_records("orders", -1)).topics[0].partitions[0].error_code,
    ];
    assert_eq!(codes, [29; 6]);
    let codes = [
        writer.call(4, admin::describe(4, "0")).results[0].error_code,
        writer.call(4, DescribeLogDirsRequest::default()).error_code,
        writer
            .call(0, DescribeUserScramCredentialsRequest::default())
            .error_code,
        writer.call(0, add_user("mallory")).results[0].error_code,
    ];
    assert_eq!(codes, [31; 4]);
    assert_eq!(alice.topic_names(), ["hidden", "orders"]);
}

pub fn add_user(name: &str) -> AlterUserScramCredentialsRequest {
    let upsertion = message!(ScramCredentialUpsertion {
        name: name.into(),
        mechanism: 2,
        iterations: 4096,
        salt: "pepper".into(),
        salted_password: salted("secret", b"pepper").to_vec().into(),
    });
    message!(AlterUserScramCredentialsRequest {
        upsertions: vec![upsertion]
    })
}

#[test]
fn added_users_are_stored_where_no_client_can_reach_them() {
    let fixture = Fixture::with(with_alice());
    let mut alice = logged_in(&fixture, "alice");
    assert_eq!(alice.call(0, add_user("bob")).results[0].error_code, 0);
    assert_eq!(alice.call(0, add_user("alice")).results[0].error_code, 44);
    assert_eq!(alice.topic_names(), ["orders"]);
    assert_eq!(alice.fetch("__kafka_users", 0, 0).error_code, 29);
    assert_eq!(alice.produce("__kafka_users", 0, batch()).0, 29);
    assert_eq!(
        alice.call(5, admin::delete("__kafka_users")).responses[0].error_code,
        29
    );

    let Fixture { broker, .. } = fixture;
    let server = with_alice().bind(&broker, "127.0.0.1:0").unwrap();
    let fixture = Fixture { broker, server };
    scram_512(&mut fixture.client(), "bob", "secret").unwrap();
    let mut bob = logged_in(&fixture, "bob");
    let users = bob
        .call(0, DescribeUserScramCredentialsRequest::default())
        .results;
    let users: Vec<_> = users
        .iter()
        .map(|it| (&*it.user, it.credential_infos.len()))
        .collect();
    assert_eq!(users, [("alice", 2), ("bob", 1)]);

    let deletion = message!(ScramCredentialDeletion {
        name: "bob".into(),
        mechanism: 2
    });
    let request = message!(AlterUserScramCredentialsRequest {
        deletions: vec![deletion]
    });
    // A user of the options hides the stored one, which can still be deleted.
    fixture
        .server
        .reload(with_alice().user("bob", "other"))
        .unwrap();
    assert_eq!(bob.call(0, request.clone()).results[0].error_code, 0);
    fixture.server.reload(with_alice()).unwrap();
    assert!(is_refused(bob));
    assert_eq!(
        logged_in(&fixture, "alice").call(0, request).results[0].error_code,
        91
    );
    assert_eq!(plain(&mut fixture.client(), "\0bob\0secret"), Err(58));
}

#[test]
fn a_panic_of_the_authorizer_closes_one_connection() {
    let fixture = Fixture::with(KafkaOptions::new().authorize(|access| {
        assert_ne!(access.resource, Resource::Topic("bomb"), "as planned");
        true
    }));
    let mut client = fixture.client();
    client.send(12, &metadata("bomb"));
    assert!(client.is_closed());
    assert_eq!(fixture.client().topic_names(), ["orders"]);
}

fn pem(name: &str) -> Vec<u8> {
    std::fs::read(format!("tests/certificates/{name}.pem")).unwrap()
}

fn tls() -> ServerTls {
    ServerTls::from_pem(pem("cluster/cert"), pem("cluster/key")).unwrap()
}

#[test]
fn with_tls_only_clients_with_tls_are_served() {
    let fixture = Fixture::with(with_alice().tls(tls()));
    let mut client = fixture.client();
    client.send(3, &ApiVersionsRequest::default());
    let mut reply = Vec::new();
    let _ = client.stream.read_to_end(&mut reply);
    assert!(reply.len() <= 7, "only an alert of TLS: {reply:?}");

    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(&pem("cluster/ca")).unwrap())
        .unwrap();
    for version in rustls::ALL_VERSIONS {
        #[allow(deprecated, reason = "the server uses this provider")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots.clone())
            .with_no_client_auth();
        let state = rustls::ClientConnection::new(config.into(), "127.0.0.1".try_into().unwrap());
        let mut client = Client::over(rustls::StreamOwned::new(
            state.unwrap(),
            fixture.client().stream,
        ));
        plain(&mut client, "\0alice\0secret").unwrap();
        let (start, sent) = (client.offset("orders", 0, -1).1, large_batch(200_000));
        for _ in 0..3 {
            client.send(9, &produce("orders", 0, sent.clone()));
        }
        for offset in start..start + 3 {
            assert_eq!(produced(client.receive(9)), (0, offset));
        }
        assert_eq!(
            client.fetch("orders", 0, start).records.unwrap().len(),
            3 * sent.len()
        );
    }
    let wrong_pair = ServerTls::from_pem(pem("cluster/cert"), pem("stranger/key"));
    assert_eq!(wrong_pair.unwrap_err().kind(), ErrorKind::InvalidInput);
}

#[test]
fn an_insecure_listener_beyond_loopback_has_to_be_asked_for() {
    let broker = Broker::options().open_in_memory().unwrap();
    // No computer has this address, so the test opens no port to the network.
    let kind = |options: KafkaOptions| options.bind(&broker, "192.0.2.1:0").unwrap_err().kind();
    let plain = KafkaOptions::new;
    for insecure in [plain(), with_alice(), plain().tls(tls())] {
        let error = insecure.clone().bind(&broker, "0.0.0.0:0").unwrap_err();
        assert!(error.to_string().contains("allow_insecure"), "{error}");
        assert_eq!(kind(insecure.clone()), ErrorKind::InvalidInput);
        assert_eq!(kind(insecure.allow_insecure()), ErrorKind::Io);
    }
    assert_eq!(kind(with_alice().tls(tls())), ErrorKind::Io);
    assert!(!format!("{:?}", with_alice()).contains("secret"));
}

#[test]
fn idle_strangers_keep_no_user_from_connecting() {
    let fixture = Fixture::with(with_alice().connections_max(8));
    let mut strangers = Vec::from_iter((0..30).map(|_| fixture.client()));
    assert_eq!(logged_in(&fixture, "alice").topic_names(), ["orders"]);
    assert!(strangers[0].is_closed());
    assert!(fixture.server.connection_count() <= 5);
}

#[test]
fn a_user_gets_only_a_share_of_the_connections() {
    let fixture = Fixture::with(with_alice().user("bob", "secret").connections_max(8));
    let connect = |user| {
        let mut client = logged_in(&fixture, user);
        client.send(12, &metadata("orders"));
        client.read_frame().map(|_| client)
    };
    let mut of_alice = Vec::from_iter(std::iter::from_fn(|| connect("alice")).take(7));
    assert_eq!(of_alice.len(), 4);
    assert!(connect("bob").is_some());
    of_alice.clear();
    crate::wait_for("a free connection", || connect("alice"));
}

#[test]
fn a_user_who_announces_large_requests_blocks_no_batch_of_another() {
    let options = with_alice().user("bob", "secret");
    let fixture = Fixture::with(options.request_bytes_max(200_000).memory_bytes_max(800_000));
    let announce = |_| {
        let mut client = logged_in(&fixture, "alice");
        client.topic_names();
        let start = [&200_000_u32.to_be_bytes()[..], &[0, 0]].concat();
        client.stream.write_all(&start).unwrap();
        client
    };
    let _hoarders = Vec::from_iter((0..8).map(announce));
    let response = logged_in(&fixture, "bob").produce("orders", 0, large_batch(100_000));
    assert_eq!(response, (0, 0));
}

type TlsClient = Client<rustls::StreamOwned<rustls::ClientConnection, TcpStream>>;

/// A client that trusts the authority of `trusted`, and has the certificate of `owner`.
fn tls_client(address: SocketAddr, trusted: &str, owner: Option<&str>) -> TlsClient {
    let certificate = |name: String| CertificateDer::from_pem_slice(&pem(&name)).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate(format!("{trusted}/ca"))).unwrap();
    #[allow(deprecated, reason = "the server uses this provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider);
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let builder = builder.with_root_certificates(roots);
    let config = match owner {
        None => builder.with_no_client_auth(),
        Some(owner) => {
            let key = PrivateKeyDer::from_pem_slice(&pem(&format!("{owner}/key"))).unwrap();
            let chain = vec![certificate(format!("{owner}/cert"))];
            builder.with_client_auth_cert(chain, key).unwrap()
        }
    };
    let state = rustls::ClientConnection::new(config.into(), "127.0.0.1".try_into().unwrap());
    Client::over(rustls::StreamOwned::new(
        state.unwrap(),
        Client::connect(address).stream,
    ))
}

fn is_refused(mut client: Client<impl Read + Write>) -> bool {
    client.send(12, &metadata("orders"));
    client.is_closed()
}

#[test]
fn a_certificate_names_its_user_and_leaves_no_other_port_open() {
    let tls = tls().client_authority(pem("cluster/ca")).unwrap();
    let options = KafkaOptions::new().listener(Listener::new("secure", "127.0.0.1:0").tls(tls));
    let options =
        options.authorize(|it| it.user == Some("broker") && it.operation == Operation::Write);
    for options in [options.clone(), options.user("alice", "secret")] {
        let fixture = Fixture::with(options);
        let address = fixture.server.address_of("secure").unwrap();
        let mut client = tls_client(address, "cluster", Some("cluster"));
        assert_eq!(client.produce("orders", 0, large_batch(100_000)), (0, 0));
        assert_eq!(client.fetch("orders", 0, 0).error_code, 29);
        assert!(is_refused(tls_client(address, "cluster", Some("stranger"))));
        assert!(is_refused(tls_client(address, "cluster", None)));
        assert!(is_refused(fixture.client()));
        // A ticket would let the client resume its session with a certificate that has expired.
        assert_eq!(client.stream.conn.tls13_tickets_received(), 0);

        let tls = self::tls().client_authority(pem("renewed/ca")).unwrap();
        let listener = Listener::new("secure", "127.0.0.1:0").tls(tls);
        fixture
            .server
            .reload(KafkaOptions::new().listener(listener))
            .unwrap();
        assert!(is_refused(client));
    }
}

#[test]
fn a_reload_changes_users_rights_and_certificates() -> annals::Result<()> {
    let secure = |tls| Listener::new("secure", "127.0.0.1:0").tls(tls);
    let fixture = Fixture::with(with_alice().user("bob", "secret").listener(secure(tls())));
    let address = fixture.server.address_of("secure").unwrap();
    let [mut alice, bob] = ["alice", "bob"].map(|user| logged_in(&fixture, user));

    let renewed = ServerTls::from_pem(pem("renewed/cert"), pem("renewed/key"))?;
    let options = KafkaOptions::new().listener(secure(renewed));
    let read_only = options
        .clone()
        .authorize(|it| it.operation == Operation::Read);
    // Without users, the server would be open to all.
    for wrong in [
        read_only.clone(),
        with_alice(),
        read_only.clone().user("alice", "new").tls(tls()),
    ] {
        assert_eq!(
            fixture.server.reload(wrong).unwrap_err().kind(),
            ErrorKind::InvalidInput
        );
    }
    assert_eq!(alice.produce("orders", 0, batch()).0, 0);
    plain(&mut tls_client(address, "cluster", None), "\0bob\0secret").unwrap();

    fixture.server.reload(read_only.user("alice", "new"))?;
    assert_eq!(alice.produce("orders", 0, batch()).0, 29);
    assert_eq!(alice.fetch("orders", 0, 0).error_code, 0);
    assert!(is_refused(bob));
    for (token, expected) in [
        ("\0alice\0new", Ok(())),
        ("\0alice\0secret", Err(58)),
        ("\0bob\0secret", Err(58)),
    ] {
        assert_eq!(
            plain(&mut tls_client(address, "renewed", None), token),
            expected
        );
    }
    Ok(())
}
