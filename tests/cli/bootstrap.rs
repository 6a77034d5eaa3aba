//! `--bootstrap`: the commands work on a broker that a service has open.

use crate::commands::objects;
use crate::errors::refused;
use crate::process::{Run, run, tool};
use crate::support::TempDir;
use annals::kafka::{KafkaOptions, KafkaServer, ServerTls};
use annals::{Broker, Record, TopicOptions};
use serde_json::json;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

struct Service {
    server: KafkaServer,
    broker: Broker,
    dir: TempDir,
}

impl Service {
    fn start(options: KafkaOptions) -> Self {
        let dir = TempDir::new();
        let broker = Broker::open(dir.join("data")).unwrap();
        let server = options.bind(&broker, "127.0.0.1:0").unwrap();
        Self {
            server,
            broker,
            dir,
        }
    }

    fn command(&self, args: &str) -> Command {
        let mut command = tool(&format!("{args} --bootstrap {}", self.server.address()));
        // The option takes precedence.
        command.env("ANNALS_DIR", self.dir.join("unused"));
        command
    }

    fn run(&self, args: &str) -> Run {
        self.command(args).output().unwrap().into()
    }

    fn feed(&self, args: &str, input: &str) -> Run {
        let path = self.dir.join("input");
        fs::write(&path, input).unwrap();
        let mut command = self.command(args);
        command
            .stdin(File::open(path).unwrap())
            .output()
            .unwrap()
            .into()
    }
}

#[test]
fn topics_and_records() {
    let service = Service::start(KafkaOptions::new());
    refused(
        "locked",
        run(&service.dir.join("data"), "topic create orders"),
    );
    service.run("topic create orders --retention 7d").ok();
    refused("topic-exists", service.run("topic create orders"));
    service
        .run("topic create orders --retention 7d --if-not-exists")
        .ok();
    let produce = "produce orders --key-separator : --print-offsets -z zstd";
    assert_eq!(
        service.feed(produce, "a:1\nb:2\na:3\n").ok(),
        "0 0\n0 1\n0 2\n"
    );
    service.run("topic alter orders --partitions 2").ok();
    assert_eq!(
        service.run("topic list").ok(),
        "orders\t2 partitions\t3 records\n"
    );
    let described = &objects(&service.run("topic describe orders --format json").ok())[0];
    assert_eq!(described["settings"]["retention_ms"], 7 * 86_400_000);
    assert_eq!(described["files"], json!(null));
    assert_eq!(described["partitions"][0]["log_end_offset"], 3);
    assert_eq!(described["partitions"][0]["disk_bytes"], json!(null));

    assert_eq!(service.run("consume orders").ok(), "1\n2\n3\n");
    assert_eq!(service.run("consume orders --key b --last 1").ok(), "2\n");
    assert_eq!(service.run("consume orders --from 1h --max 1").ok(), "1\n");
    refused("no-topic", service.run("consume missing"));
    refused("no-partition", service.run("consume orders --partition 2"));
    refused(
        "out-of-range",
        service.run("consume orders --partition 0 --from 9"),
    );

    let mut follow = service.command("consume orders --last 1 --follow --max 2");
    let mut follower = follow.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "3");
    service.feed("produce orders --partition 1", "4\n").ok();
    assert_eq!(lines.next().unwrap().unwrap(), "4");
    assert!(follower.wait().unwrap().success());

    service
        .run("topic delete-records orders --partition 0 --before 2")
        .ok();
    assert_eq!(service.run("consume orders").ok(), "3\n4\n");
    let deleted = service.run("topic delete orders").ok();
    assert_eq!(deleted, "deleted topic orders (2 partitions, 2 records)\n");
    assert_eq!(service.broker.topics().unwrap(), [""; 0]);
    assert!(!service.dir.join("unused").exists());
}

#[test]
fn groups() {
    let service = Service::start(KafkaOptions::new());
    service.run("topic create orders").ok();
    service.feed("produce orders", "1\n2\n3\n").ok();
    assert_eq!(
        service.run("consume orders --group billing --max 2").ok(),
        "1\n2\n"
    );
    assert_eq!(service.run("group list").ok(), "billing\n");
    assert_eq!(
        service.run("group describe billing").ok(),
        "state\tempty\nmembers\t0\n\npartition\tcommitted\tlog end\tlag\norders-0\t2\t3\t1\n"
    );
    assert_eq!(service.run("consume orders --group billing").ok(), "3\n");
    assert_eq!(
        service.run("group reset billing orders --to 1").ok(),
        "orders-0\t1\n"
    );

    let member = service.broker.consumer().group("billing").client_id("shop");
    let mut member = member.subscribe(["orders"]).build().unwrap();
    assert_eq!(member.poll(Duration::from_secs(60)).unwrap().len(), 2);
    let described = &objects(&service.run("group describe billing --format json").ok())[0];
    assert_eq!(described["state"], "stable");
    assert_eq!(described["members"][0]["client_id"], "shop");
    assert_eq!(described["members"][0]["partitions"], json!(["orders-0"]));
    for args in [
        "group delete billing",
        "group reset billing orders --to 0",
        "consume orders --group billing",
    ] {
        refused("group-in-use", service.run(args));
    }
    member.close().unwrap();
    service.run("group delete billing").ok();
    refused("no-group", service.run("group describe billing"));
}

#[test]
fn isolation_decides_about_open_and_aborted_records() -> annals::Result<()> {
    let service = Service::start(KafkaOptions::new());
    let topic = service.broker.create_topic("t", TopicOptions::new())?;
    let log = topic.partition(0)?;
    let mut producer = service
        .broker
        .transactional_producer("p")
        .buffer_bytes(0)
        .build()?;
    let mut aborted = producer.begin()?;
    aborted.send(&topic, Record::new("aborted"))?;
    aborted.abort()?;
    log.append([Record::new("plain")]).wait()?;
    let mut open = producer.begin()?;
    open.send(&topic, Record::new("open"))?;
    log.append([Record::new("behind")]).wait()?;
    for args in ["consume t", "consume t --last 1"] {
        for run in [service.run(args), run(&service.dir.join("data"), args)] {
            assert_eq!((run.code, &run.out[..]), (Some(0), &b"plain\n"[..]));
            let warning = "t-0: an open transaction holds back the records from offset 3 on";
            assert_eq!(run.err.matches(warning).count(), 1, "{args}: {}", run.err);
        }
    }
    for (args, printed) in [
        ("consume t --max 1", "plain\n"),
        ("consume t --until 3", "plain\n"),
        (
            "consume t --isolation read-uncommitted",
            "aborted\nplain\nopen\nbehind\n",
        ),
        (
            "consume t --isolation read-uncommitted --last 2",
            "open\nbehind\n",
        ),
    ] {
        assert_eq!(service.run(args).ok(), printed, "{args}");
        assert_eq!(run(&service.dir.join("data"), args).ok(), printed, "{args}");
    }
    Ok(())
}

#[test]
fn logins_and_refusals() {
    let path = |name: &str| format!("tests/certificates/{name}.pem");
    let pem = |name| fs::read(path(name)).unwrap();
    let tls = ServerTls::from_pem(pem("cluster/cert"), pem("cluster/key")).unwrap();
    let service = Service::start(KafkaOptions::new().tls(tls).user("alice", "secret"));
    let list = |authority, more: &str, password| {
        let args = format!("topic list --trust {} --user alice {more}", path(authority));
        Run::from(
            service
                .command(&args)
                .env("ANNALS_PASSWORD", password)
                .output()
                .unwrap(),
        )
    };
    list("cluster/ca", "", "secret").ok();
    list("cluster/ca", "--mechanism plain", "secret").ok();
    refused("denied", list("cluster/ca", "", "wrong"));
    refused("denied", list("stranger/cert", "", "secret"));
    refused("connection-settings", list("missing", "", "secret"));
    refused(
        "wrong-usage",
        list("cluster/ca", "--mechanism none", "secret"),
    );
    refused(
        "connection-settings",
        service.run("topic list --user alice"),
    );
    refused("brokers", service.run("topic list"));
    for args in ["verify", "serve", "process list", "topic compact t"] {
        refused("needs-directory", service.run(args));
    }
    let without_server = |args| Run::from(tool(args).output().unwrap());
    refused(
        "connection-settings",
        without_server("topic list --bootstrap nowhere"),
    );
    refused("wrong-usage", without_server("topic list --user alice"));
}
