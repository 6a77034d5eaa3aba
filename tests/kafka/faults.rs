//! A `TestCluster`. Each fault also has a test with a real client, in `examples/packages`.

use crate::client::*;
use crate::{Fixture, admin, rights, versions};
use annals::testing::{RequestFault, TestCluster};
use annals::{ErrorKind, Result, TopicOptions};
use std::net::{SocketAddr, TcpStream};

fn with_orders(broker_count: u32) -> Result<TestCluster> {
    let options = TestCluster::options().brokers(broker_count);
    options.topic("orders", TopicOptions::new()).start()
}

fn addresses(kafka: &TestCluster) -> Vec<SocketAddr> {
    let servers = kafka.bootstrap_servers();
    servers.split(',').map(|it| it.parse().unwrap()).collect()
}

fn client(kafka: &TestCluster) -> Client {
    Client::connect(addresses(kafka)[0])
}

fn log_end(kafka: &TestCluster) -> Result<u64> {
    let orders = kafka.broker()?.topic("orders")?;
    Ok(orders.partition(0)?.log_end_offset())
}

#[test]
fn each_request_can_get_an_error_and_then_has_no_effect() -> Result<()> {
    const CODE: i16 = 89;
    let (kafka, open) = (with_orders(1)?, Fixture::new());
    kafka.inject(RequestFault::error(CODE).count(u64::MAX))?;
    for visit in versions::visit_all(addresses(&kafka)[0], open.server.address()) {
        let (name, version, response) = (visit.request_name, visit.version, &visit.response);
        // These versions have no place for the code.
        let has_no_place = name == "DescribeLogDirsRequest" && version < 3;
        assert!(
            rights::codes(response).contains(&CODE) || has_no_place,
            "{name} version {version}: {response}"
        );
    }
    let broker = kafka.broker()?;
    assert_eq!(broker.topics()?, ["orders"]);
    assert_eq!(broker.topic("orders")?.options(), TopicOptions::new());
    assert_eq!((broker.groups()?.len(), log_end(&kafka)?), (0, 0));
    Ok(())
}

#[test]
fn a_fault_hits_only_the_requests_that_it_names() -> Result<()> {
    let kafka = with_orders(1)?;
    let mut client = client(&kafka);
    kafka.inject(RequestFault::error(1).client_id("another"))?;
    kafka.inject(RequestFault::error(2).request("Fetch"))?;
    let fault = RequestFault::error(6).request("Produce").name("orders");
    kafka.inject(fault.count(2))?;
    client.topic("other");
    let topics = ["other", "orders", "other", "orders", "orders"];
    let codes = topics.map(|topic| client.produce(topic, 0, batch()).0);
    assert_eq!(codes, [0, 6, 0, 6, 0]);
    kafka.clear_faults();
    assert_eq!(client.fetch("orders", 0, 0).error_code, 0);
    Ok(())
}

#[test]
fn only_a_lost_response_has_had_its_effect() -> Result<()> {
    let kafka = with_orders(1)?;
    for (fault, end) in [
        (RequestFault::disconnect(), 0),
        (RequestFault::lost_response(), 3),
    ] {
        kafka.inject(fault)?;
        let mut client = client(&kafka);
        client.send(9, &produce("orders", 0, batch()));
        assert!(client.is_closed());
        assert_eq!(log_end(&kafka)?, end);
    }
    Ok(())
}

#[test]
fn a_fault_that_could_never_hit_is_refused() -> Result<()> {
    let kafka = TestCluster::start()?;
    let fault = RequestFault::disconnect;
    let faults = [
        fault().request("produce"),
        fault().broker(1),
        fault().count(0),
    ];
    for fault in faults.into_iter().chain([RequestFault::error(0)]) {
        assert_eq!(
            kafka.inject(fault).unwrap_err().kind(),
            ErrorKind::InvalidInput
        );
    }
    Ok(())
}

#[test]
fn one_broker_takes_the_topics_of_production() -> Result<()> {
    let mut request = admin::create("payments", 3, &[("min.insync.replicas", "2")]);
    request.topics[0].replication_factor = 3;
    let kafka = TestCluster::start()?;
    assert_eq!(client(&kafka).call(7, request).topics[0].error_code, 0);
    Ok(())
}

#[test]
fn a_stopped_broker_refuses_connections_and_returns_at_its_address() -> Result<()> {
    let mut kafka = with_orders(1)?;
    let address = addresses(&kafka)[0];
    for (offset, stop) in [
        (0, TestCluster::stop_broker as fn(&mut _, _) -> _),
        (3, TestCluster::cut_power),
    ] {
        assert_eq!(
            Client::connect(address).produce("orders", 0, batch()),
            (0, offset)
        );
        stop(&mut kafka, 0)?;
        // A process that another test starts meanwhile keeps the listener for a moment.
        crate::wait_for("a refusal", || TcpStream::connect(address).err());
        kafka.restart()?;
    }
    assert_eq!(log_end(&kafka)?, 6);
    Ok(())
}

#[cfg(feature = "cluster")]
#[test]
fn three_brokers_change_their_leader_and_survive_a_power_cut_of_all() -> Result<()> {
    let mut kafka = with_orders(3)?;
    let mut leaders = Vec::new();
    for offset in [0, 3, 6] {
        let leader = kafka.move_leader("orders", 0)?;
        assert_ne!(leaders.last(), Some(&leader));
        leaders.push(leader);
        let mut client = Client::connect(addresses(&kafka)[leader as usize - 1]);
        assert_eq!(client.produce("orders", 0, batch()), (0, offset));
    }
    (1..=2).try_for_each(|number| kafka.cut_power(number))?;
    let refused = kafka.rebalance("billing").unwrap_err();
    assert!(refused.to_string().contains("stopped"), "{refused}");
    kafka.cut_power(3)?;
    kafka.restart()?;
    crate::wait_for("the records", || (log_end(&kafka).ok()? == 9).then_some(()));
    Ok(())
}
