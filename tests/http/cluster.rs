//! The probes, the description and the metrics of a broker in a cluster.

use crate::browser::Browser;
use crate::support::wait::wait_until;
use crate::{json, mount, request, serve};
use annals::Broker;
use annals::cluster::{Cluster, MemoryNetwork};
use annals::http::Console;
use serde_json::Value;
use std::net::SocketAddr;
use std::thread;

#[test]
fn probes_are_answered_before_the_broker_is_open_and_after_it_is_closed() {
    let (console, startup) = Console::starting();
    let address = mount(console.router());
    let statuses = || ["/alive", "/ready", "/topics"].map(|path| request(address, path).0);
    startup.report("it waits for broker 2");
    assert_eq!(statuses(), [200, 503, 503]);
    assert!(
        request(address, "/ready")
            .1
            .contains("it waits for broker 2")
    );
    assert!(request(address, "/metrics").1.contains("annals_ready 0"));

    let broker = Broker::options().open_in_memory().unwrap();
    startup.finish(broker.clone());
    assert_eq!(statuses(), [200; 3]);
    assert!(request(address, "/metrics").1.contains("annals_ready 1"));
    assert_eq!(json(address, "/cluster"), Value::Null);
    broker.close().unwrap();
    assert_eq!(statuses()[..2], [503; 2]);
}

/// Opens a cluster of three, and closes the third broker. Returns when the first one has noticed
/// that, with the address of its console and the brokers that are left.
fn lose_a_broker() -> (SocketAddr, [Broker; 2]) {
    let network = MemoryNetwork::new();
    let open = |number: u32| {
        let address = number.to_string();
        let cluster = Cluster::new(number, &address, network.transport(&address));
        let options = Broker::options().cluster(cluster.peers(["1", "2", "3"]));
        options.open_in_memory().unwrap()
    };
    let [one, two, three] = thread::scope(|scope| {
        let threads = [1, 2, 3].map(|number| scope.spawn(move || open(number)));
        threads.map(|thread| thread.join().unwrap())
    });
    let address = serve(&one);
    let has_metrics = |lines: &[&str]| {
        let metrics = request(address, "/metrics").1;
        lines
            .iter()
            .all(|line| metrics.lines().any(|it| it == *line))
    };
    wait_until("all is well", || {
        has_metrics(&[
            "annals_cluster_problems 0",
            "annals_cluster_tolerated_failures 1",
        ])
    });

    three.close().unwrap();
    wait_until("broker 3 is missed", || {
        has_metrics(&[
            "annals_ready 1",
            "annals_cluster_tolerated_failures 0",
            r#"annals_cluster_broker_alive{broker="3"} 0"#,
            r#"annals_cluster_replica_in_sync{shard="1",broker="2"} 1"#,
            r#"annals_cluster_replica_in_sync{shard="1",broker="3"} 0"#,
        ])
    });
    (address, [one, two])
}

#[test]
fn dead_brokers_show_in_the_description_the_metrics_and_the_probes() {
    let (address, [_one, two]) = lose_a_broker();
    let cluster = json(address, "/cluster");
    assert_eq!(cluster["shards"][0]["replicas"][2]["state"], "offline");

    two.close().unwrap();
    wait_until("the broker says why it is not ready", || {
        let (status, reason) = request(address, "/ready");
        status == 503 && reason.contains("broker 2 at 2 does not respond")
    });
    assert_eq!(request(address, "/alive").0, 200);
}

#[test]
#[ignore = "needs chromium"]
fn dead_brokers_show_in_the_console() {
    let (address, _brokers) = lose_a_broker();
    let mut browser = Browser::start();
    browser.open(&format!("http://{address}/log#page=cluster"));
    browser.see(".notice", "broker 3 at 3 does not respond");
    browser.see(".badge", "offline");
    browser.screenshot("cluster");
}
