//! `annals cluster`: three processes, one of which is killed.

use crate::commands::objects;
use crate::errors::refused;
use crate::process::{Run, on, tool};
use crate::support::TempDir;
use crate::support::ports::reserve_address;
use crate::support::wait::{DEADLINE, retry};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

const TLS: [&str; 2] = ["--tls", "tests/certificates/cluster"];

/// A broker that is killed when the test ends.
struct Broker(Child);

impl Drop for Broker {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

fn start(mut command: Command, directory: &Path) -> Broker {
    Broker(
        command
            .args(TLS)
            .arg("--dir")
            .arg(directory)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap(),
    )
}

fn wait_until_it_runs(broker: &mut Broker) {
    let mut line = String::new();
    BufReader::new(broker.0.stdout.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    assert!(line.contains(" runs at "), "{line}");
}

fn describe(address: &str) -> String {
    Run::from(
        tool("cluster")
            .args(["describe", address])
            .args(TLS)
            .output()
            .unwrap(),
    )
    .ok()
}

#[test]
fn a_cluster_of_processes_survives_the_end_of_its_leader() {
    let dir = TempDir::new();
    let addresses = [(); 4].map(|()| reserve_address());
    let mut brokers: Vec<_> = (1..)
        .zip(&addresses[..3])
        .map(|(number, address)| {
            let mut command = tool("serve");
            command.args([
                "--cluster",
                &format!("{number}@{address}"),
                "--cluster-name",
                "shop",
                "--peers",
                &addresses[..3].join(","),
            ]);
            Some(start(command, &dir.join(number.to_string())))
        })
        .collect();
    brokers.iter_mut().flatten().for_each(wait_until_it_runs);
    let check = |address: &str| {
        Run::from(
            tool("cluster")
                .args(["check", address])
                .args(TLS)
                .output()
                .unwrap(),
        )
    };
    retry(2 * DEADLINE, || match check(&addresses[0]).code {
        Some(0) => Ok(()),
        _ => Err(describe(&addresses[0])),
    });
    let table = describe(&addresses[0]);
    assert_eq!(table.matches("follower").count(), 2, "{table}");
    assert!(table.contains("shard") && table.contains("shop"), "{table}");
    let mut json = tool(&format!("cluster describe {} --format json", addresses[0]));
    let json = &objects(&Run::from(json.args(TLS).output().unwrap()).ok())[0];
    assert_eq!(json["brokers"][2]["address"], addresses[2]);
    let leader = (0..3)
        .find(|at| {
            table
                .lines()
                .any(|line| line.contains(&addresses[*at]) && line.contains("leader"))
        })
        .unwrap();
    brokers[leader] = None;
    let other = &addresses[(leader + 1) % 3];
    let wait_for_table = |is_reached: &dyn Fn(&str) -> bool| {
        retry(DEADLINE, || {
            let table = describe(other);
            is_reached(&table).then_some(()).ok_or(table)
        });
    };
    let is_new_leader =
        |line: &str| line.ends_with("\tleader") && !line.contains(&addresses[leader]);
    wait_for_table(&|table| table.lines().any(is_new_leader));
    wait_for_table(&|table| table.contains(&format!("{} does not respond", addresses[leader])));
    refused("unhealthy", check(other));
    // Another one takes its place.
    let add = |name| {
        let mut add = tool("cluster");
        let place = format!("4@{}", addresses[3]);
        add.args(["add", other, &place, "--cluster-name", name]);
        add
    };
    let mut wrong = add("test");
    wrong.args(TLS).arg("--dir").arg(dir.join("4"));
    refused("wrong-cluster", wrong.output().unwrap().into());
    let mut added = start(add("shop"), &dir.join("4"));
    wait_until_it_runs(&mut added);
    assert!(describe(other).contains(&addresses[3]));
    let removed = tool("cluster")
        .args(["remove", other, &(leader + 1).to_string()])
        .args(TLS)
        .output()
        .unwrap();
    Run::from(removed).ok();
    // The broker that was asked need not be in the majority that has agreed.
    wait_for_table(&|table| !table.contains(&addresses[leader]));
    refused(
        "of-cluster",
        on(&dir.join((leader + 1).to_string()), "topic create orders")
            .output()
            .unwrap()
            .into(),
    );
    let stopped = dir.join((leader + 1).to_string());
    let groups = on(&stopped, "group list").output().unwrap();
    refused("of-cluster", groups.into());
    Run::from(on(&stopped, "verify").output().unwrap()).ok();
    let detached = Run::from(on(&stopped, "cluster detach").output().unwrap()).ok();
    assert!(detached.contains("what may be missing"), "{detached}");
    Run::from(on(&stopped, "topic create orders").output().unwrap()).ok();
    let again = on(&stopped, "cluster detach").output().unwrap();
    refused("not-detached", again.into());
    refused(
        "no-broker",
        tool("cluster")
            .args(["remove", other, "9"])
            .args(TLS)
            .output()
            .unwrap()
            .into(),
    );
    let shrink = tool("cluster")
        .args(["grow", other, "--shards", "2"])
        .args(TLS)
        .output();
    refused("not-grown", shrink.unwrap().into());
    refused(
        "brokers",
        tool("cluster")
            .args(["describe", &addresses[leader]])
            .output()
            .unwrap()
            .into(),
    );
    refused(
        "certificates",
        tool("cluster")
            .args(["describe", other, "--tls", "tests"])
            .output()
            .unwrap()
            .into(),
    );
}

#[test]
fn a_broker_can_listen_at_another_address_than_it_is_reached_at() {
    let dir = TempDir::new();
    let serve = |arguments: &str| on(&dir.join("1"), &format!("serve --cluster {arguments}"));
    refused(
        "cluster-settings",
        serve("1@0.0.0.0:7400").output().unwrap().into(),
    );
    let too_long = serve("1@127.0.0.1:7400 --round-trip-max 1h").output();
    refused("cluster-settings", too_long.unwrap().into());
    refused(
        "address",
        serve("1@203.0.113.7:7400").output().unwrap().into(),
    );

    let local = reserve_address();
    let found = format!("cluster found 1@203.0.113.7:7400 --listen {local}");
    Run::from(on(&dir.join("1"), &found).output().unwrap()).ok();
    let command = tool(&format!(
        "serve --cluster 1@203.0.113.7:7400 --listen {local} --rack east"
    ));
    let mut broker = start(command, &dir.join("1"));
    wait_until_it_runs(&mut broker);
    let table = describe(&local);
    assert!(
        table.contains("203.0.113.7:7400\teast\t") && table.contains("\talive"),
        "{table}"
    );
}
