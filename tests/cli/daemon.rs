//! `annals serve` as an operator runs it: signals, limits, a blocked log, and mistakes.

use crate::errors::refused;
use crate::process::{Run, on, run};
use crate::support::TempDir;
use crate::support::wait::wait_within;
use annals::client::{ClientOptions, Mechanism};
use annals::{Broker, ErrorKind, Record, Result, TopicOptions};
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A server that is killed when the test ends.
struct Server {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Server {
    fn start(command: &mut Command) -> Self {
        let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Self { child, output }
    }

    /// Waits until the server prints an address with this scheme, and returns its host and port.
    fn address(&mut self, scheme: &str) -> String {
        let mut lines = (&mut self.output).lines().map(Result::unwrap);
        let line = lines.find(|line| line.starts_with(scheme)).unwrap();
        line.split('/').nth(2).unwrap().to_owned()
    }

    fn signal(&self, name: &str) {
        let command = format!("kill -s {name} {}", self.child.id());
        assert!(
            Command::new("sh")
                .args(["-c", &command])
                .status()
                .unwrap()
                .success()
        );
    }

    /// Waits for the end of the process. Nobody reads its standard error before that.
    fn wait(&mut self) -> Run {
        let status = wait_within(TIMEOUT, "the end of the server", || {
            self.child.try_wait().unwrap()
        });
        let mut err = String::new();
        if let Some(mut stderr) = self.child.stderr.take() {
            stderr.read_to_string(&mut err).unwrap();
        }
        Run {
            code: status.code(),
            out: Vec::new(),
            err,
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn status_line(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    BufReader::new(stream).lines().next().unwrap().unwrap()
}

#[test]
fn a_server_reports_readiness_and_ends_with_success_at_a_signal() -> Result<()> {
    let dir = TempDir::new();
    let (data, socket) = (dir.join("data"), dir.join("systemd"));
    let systemd = UnixDatagram::bind(&socket)?;
    systemd.set_read_timeout(Some(TIMEOUT))?;
    let serve = "serve --kafka 127.0.0.1:0 --metrics 127.0.0.1:0";
    let must_exist = format!("{serve} --must-exist");
    refused("empty-directory", run(&data, &must_exist));
    assert!(!data.exists());

    for (args, signal, is_empty) in [(serve, "TERM", true), (&must_exist, "INT", false)] {
        let mut server = Server::start(on(&data, args).env("NOTIFY_SOCKET", &socket));
        let metrics = server.address("http");
        let mut message = [0; 64];
        let len = systemd.recv(&mut message)?;
        assert_eq!(&message[..len], b"READY=1\n");
        assert!(status_line(&metrics, "/ready").contains("200"));
        assert!(status_line(&metrics, "/topics").contains("404"));

        server.signal(signal);
        let ended = server.wait();
        assert_eq!(ended.code, Some(0), "{}", ended.err);
        assert_eq!(ended.err.contains("an empty directory"), is_empty);
    }
    Ok(())
}

#[test]
fn a_server_raises_its_limit_on_files_or_says_that_it_is_too_low() -> Result<()> {
    let dir = TempDir::new();
    let with_limit = |limit: &str| {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("ulimit {limit} && exec \"$@\""), "sh"]);
        command.args([
            env!("CARGO_BIN_EXE_annals"),
            "serve",
            "--kafka",
            "127.0.0.1:0",
        ]);
        Server::start(command.arg("--dir").arg(dir.join("data")))
    };
    let mut server = with_limit("-S -n 100");
    server.address("kafka");
    let limits = fs::read_to_string(format!("/proc/{}/limits", server.child.id()))?;
    let files = limits.lines().find(|line| line.contains("open files"));
    assert_ne!(files.unwrap().split_whitespace().nth(3), Some("100"));
    refused("resources", with_limit("-n 5").wait());
    Ok(())
}

#[test]
fn a_blocked_log_blocks_nothing() -> Result<()> {
    let dir = TempDir::new();
    let mut command = on(&dir.join("data"), "serve --kafka 127.0.0.1:0 --log debug");
    let mut server = Server::start(&mut command);
    let address = server.address("kafka");
    // The end of each connection is a line in the log. Together they fill the pipe and the queue.
    for _ in 0..2000 {
        let mut stream = TcpStream::connect(&address)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(&[0xff; 4])?;
        assert_eq!(stream.read(&mut [0])?, 0);
    }
    let orders = Broker::connect(&address)?.create_topic("orders", TopicOptions::new())?;
    assert_eq!(orders.partition_count(), 1);
    server.signal("TERM");
    assert_eq!(server.wait().code, Some(0));
    Ok(())
}

#[test]
fn a_console_for_other_computers_has_to_be_asked_for_by_name() {
    let dir = TempDir::new();
    // No computer has this address.
    let serve = |more| run(&dir, &format!("serve --http 203.0.113.7:8470 {more}"));
    refused("server settings", serve(""));
    refused(
        "server settings",
        serve("--kafka 127.0.0.1:0 --allow-insecure"),
    );
    refused("address", serve("--allow-insecure=console"));
}

#[cfg(feature = "cluster")]
#[test]
fn the_port_of_the_cluster_does_not_get_around_the_logins() -> Result<()> {
    let dir = TempDir::new();
    let config = dir.join("kafka.toml");
    fs::write(&config, "[users.operator]\npassword = 'x'\nadmin = true")?;
    let serve = |more| {
        let kafka = format!("--kafka 127.0.0.1:0 --config {}", config.display());
        let args = format!("serve --cluster 1@203.0.113.7:7400 {kafka} {more}");
        run(&dir.join("data"), &args)
    };
    refused("server settings", serve(""));
    refused("server settings", serve("--allow-insecure=kafka,console"));
    refused("address", serve("--allow-insecure=cluster"));
    refused("address", serve("--tls tests/certificates/cluster"));
    let local = serve("--listen 127.0.0.1:0");
    assert!(
        local
            .err
            .lines()
            .any(|it| it.contains("WARN") && it.contains("--tls"))
    );
    Ok(())
}

#[cfg(feature = "cluster")]
#[test]
fn a_broker_that_has_lost_its_disk_exits_and_founds_no_second_cluster() -> Result<()> {
    let dir = TempDir::new();
    let (data, place) = (dir.join("data"), "1@broker-1:7400 --listen 127.0.0.1:0");
    let serve = format!("serve --cluster {place} --kafka 127.0.0.1:0 --log off");
    refused("no-peers", run(&data, &serve));
    run(&data, &format!("cluster found {place}")).ok();
    refused(
        "wrong-cluster",
        run(&data, &format!("cluster found {place}")),
    );

    let mut server = Server::start(&mut on(&data, &serve));
    Broker::connect(server.address("kafka"))?.create_topic("orders", TopicOptions::new())?;
    fs::rename(&data, dir.join("lost"))?;
    fs::remove_dir_all(dir.join("lost"))?;
    refused("stopped", server.wait());
    refused("no-peers", run(&data, &serve));
    Ok(())
}

#[cfg(feature = "cluster")]
#[test]
fn a_broker_that_waits_for_its_peers_ends_at_a_signal() {
    let dir = TempDir::new();
    let place = "1@broker-1:7400 --listen 127.0.0.1:0";
    let serve = format!("serve --cluster {place} --peers 127.0.0.1:1 --metrics 127.0.0.1:0");
    let mut server = Server::start(&mut on(&dir.join("data"), &serve));
    assert!(status_line(&server.address("http"), "/ready").contains("503"));
    server.signal("TERM");
    assert_eq!(server.wait().code, Some(0));
}

fn get(address: &str, path: &str, header: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\n{header}\r\n").unwrap();
    std::io::read_to_string(stream).unwrap()
}

impl Server {
    /// Reads the log up to a line with this text, and returns all that it has read.
    fn await_event(&mut self, text: &str) -> String {
        let (stderr, mut log) = (self.child.stderr.as_mut().unwrap(), Vec::new());
        while !log.ends_with(b"\n") || !String::from_utf8_lossy(&log).contains(text) {
            let mut byte = [0];
            stderr.read_exact(&mut byte).unwrap();
            log.extend(byte);
        }
        String::from_utf8(log).unwrap()
    }
}

#[test]
fn users_change_at_a_signal_and_their_acts_are_events_and_metrics() -> Result<()> {
    let dir = TempDir::new();
    let config = dir.join("annals.toml");
    let ports = "listen = '127.0.0.1:0'\nhttp = '127.0.0.1:0'\nmetrics = '127.0.0.1:0'\n";
    let write = |users: &str| fs::write(&config, format!("{ports}{users}"));
    write("[users.a]\npassword = 'b'\nadmin = true")?;
    let mut server = Server::start(&mut on(
        &dir.join("data"),
        &format!("serve --config {}", config.display()),
    ));
    let [metrics, kafka, console] = ["http", "kafka", "http"].map(|it| server.address(it));
    let connect = |user, password| {
        let options = ClientOptions::new().login(Mechanism::ScramSha256, user, password);
        options.connect(&kafka)
    };
    // This is "a:b".
    let topics = || get(&console, "/topics", "authorization: Basic YTpi\r\n");
    assert!(status_line(&console, "/topics").contains("401"));
    connect("a", "b")?.create_topic("orders", TopicOptions::new())?;
    assert!(topics().contains("orders"));
    assert_eq!(
        connect("shop", "c").unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );

    for wrong in ["[users.a", ""] {
        write(wrong)?;
        server.signal("HUP");
        assert!(
            !server
                .await_event("the server keeps its")
                .contains("were read again")
        );
        connect("a", "b")?;
    }
    write(
        "[users.a]\npassword = 'new'\nadmin = true\n[users.shop]\npassword = 'c'\nread = ['orders']",
    )?;
    server.signal("HUP");
    server.await_event("were read again");
    assert!(topics().contains("401"));
    let denied = connect("shop", "c")?.delete_topic("orders");
    assert_eq!(denied.unwrap_err().kind(), ErrorKind::PermissionDenied);
    connect("a", "new")?.delete_topic("orders")?;

    let log = server.await_event("has deleted a topic");
    for event in [
        ["has logged in", r#"user="shop""#],
        ["access was denied", r#"user="shop""#],
        ["console has failed", r#"user="a""#],
        ["has deleted a topic", r#"user="a""#],
    ] {
        assert!(
            log.lines()
                .any(|line| event.iter().all(|it| line.contains(it))),
            "{event:?}: {log}"
        );
    }
    let text = get(&metrics, "/metrics", "");
    for line in [
        r#"annals_kafka_request_duration_seconds_count{api="CreateTopics"} 1"#,
        r#"annals_kafka_errors_total{api="DeleteTopics",code="29"} 1"#,
        r#"annals_kafka_denials_total{user="shop"} 1"#,
        r#"annals_kafka_logins_total{result="failure"} 1"#,
    ] {
        assert!(text.lines().any(|it| it == line), "{line}: {text}");
    }
    Ok(())
}

#[cfg(feature = "cluster")]
#[test]
fn a_broker_from_a_file_takes_renewed_certificates_without_a_signal() -> Result<()> {
    let dir = TempDir::new();
    let (data, config) = (dir.join("data"), dir.join("annals.toml"));
    fs::create_dir(dir.join("tls"))?;
    let install = |owner: &str| {
        ["ca", "cert", "key"].into_iter().try_for_each(|name| {
            let from = format!("tests/certificates/{owner}/{name}.pem");
            fs::copy(from, dir.join(format!("tls/{name}.pem"))).map(drop)
        })
    };
    install("cluster")?;
    let address = crate::support::ports::reserve_address();
    let settings = format!(
        "listen = '127.0.0.1:0'\nmetrics = '127.0.0.1:0'\n[broker]\noffsets_retention = '7d'\n\
         [tls]\ncertificate = 'tls/cert.pem'\nkey = 'tls/key.pem'\n\
         [cluster]\nbroker = '1@{address}'\nrack = 'east'\ntls = 'tls'"
    );
    fs::write(&config, settings)?;
    run(&data, &format!("cluster found 1@{address}")).ok();
    let mut server = Server::start(&mut on(
        &data,
        &format!("serve --config {}", config.display()),
    ));
    let [metrics, kafka] = ["http", "kafka"].map(|it| server.address(it));

    install("renewed")?;
    server.await_event("were read again");
    let described = run(
        &data,
        &format!("cluster describe {address} --tls tests/certificates/renewed"),
    );
    assert!(described.ok().contains("east"));
    let trusted =
        annals::client::ClientTls::from_pem(fs::read("tests/certificates/renewed/ca.pem")?)?;
    ClientOptions::new().tls(trusted).connect(&kafka)?;
    let text = get(&metrics, "/metrics", "");
    for name in ["annals_cluster_certificate", "annals_kafka_certificate"] {
        let value = |ending: &str| {
            let line = text
                .lines()
                .find(|it| it.starts_with(&format!("{name}_{ending}{{")));
            line.unwrap()
                .rsplit(' ')
                .next()
                .unwrap()
                .parse::<u64>()
                .unwrap()
        };
        assert!(value("valid_seconds") > 86_400 && value("due") == 0);
    }
    Ok(())
}

#[test]
fn a_server_with_a_partition_that_has_stopped_exits() -> Result<()> {
    let dir = TempDir::new();
    let data = dir.join("data");
    let mut server = Server::start(&mut on(&data, "serve --kafka 127.0.0.1:0 --log off"));
    let client = Broker::connect(server.address("kafka"))?;
    let log = client
        .create_topic("orders", TopicOptions::new())?
        .partition(0)?;
    log.append([Record::new("41")]).wait()?;
    fs::remove_dir_all(data.join("orders/0"))?;
    let _unconfirmed = log.append([Record::new("42")]);
    refused("stopped", server.wait());
    Ok(())
}
