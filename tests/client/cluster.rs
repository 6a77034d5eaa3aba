//! Three brokers, of which one after the other stops and returns.

use super::*;
use annals::cluster::{Cluster, MemoryNetwork};
use annals::disk::SimDisk;
use std::collections::BTreeSet;

fn start(network: &MemoryNetwork, number: u32, disk: &SimDisk) -> Served {
    let name = number.to_string();
    let cluster = Cluster::new(number, name.clone(), network.transport(&name));
    let options = Broker::options().cluster(cluster.peers(["1", "2", "3"]));
    let broker = options.open_in(disk.root()).unwrap();
    let server = KafkaServer::bind(&broker, "127.0.0.1:0").unwrap();
    Served { broker, server }
}

/// Each broker stops once, so each partition and the coordinator lose their leaders.
#[test]
fn records_offsets_and_transactions_survive_changes_of_all_leaders() -> Result<()> {
    let (network, disks) = (MemoryNetwork::new(), [1, 2, 3].map(SimDisk::new));
    let mut all = std::thread::scope(|scope| {
        let (network, disks) = (&network, &disks);
        let spawn =
            |index: usize| scope.spawn(move || start(network, index as u32 + 1, &disks[index]));
        Vec::from([0, 1, 2].map(spawn).map(|thread| thread.join().unwrap()))
    });
    let broker = all[0].connect(ClientOptions::new())?;
    let input = broker.create_topic("input", TopicOptions::new().partitions(3))?;
    let output = broker.create_topic("output", TopicOptions::new())?;
    let producer = broker.producer().build()?;
    let mut copier = broker.transactional_producer("copier").build()?;
    let mut member = broker.consumer().group("g").subscribe(["input"]).build()?;
    let (mut sent, mut copied) = (0, BTreeSet::new());
    let mut send = |count| {
        for number in sent..sent + count {
            producer.send_to(
                &input,
                (number % 3) as u32,
                Record::new(&number.to_string()),
            )?;
        }
        sent += count;
        Ok::<_, annals::Error>(sent)
    };
    for (index, disk) in disks.iter().enumerate() {
        send(150)?;
        let Served {
            broker: stopped,
            server,
        } = all.remove(index);
        // Its own commands may be under way.
        let _ = stopped.close();
        drop(server);
        let sent = send(150)?;
        while (copied.len() as u64) < sent {
            let records = member.poll(LONG)?;
            assert!(!records.is_empty());
            let mut transaction = copier.begin()?;
            for record in &records {
                assert!(
                    copied.insert(record.value().to_vec()),
                    "a record has come twice"
                );
                transaction.send(&output, record)?;
            }
            transaction.send_positions(&member)?;
            transaction.commit()?;
        }
        producer.flush().wait()?;
        assert_eq!(broker.groups()?, ["g"]);
        // It returns at another address.
        all.insert(index, start(&network, index as u32 + 1, disk));
        broker.maintain();
    }
    for number in 0..3 {
        let expected = (number..900).step_by(3).map(|it| it.to_string());
        assert_eq!(values(&input.partition(number)?), Vec::from_iter(expected));
    }
    assert_eq!(values(&output.partition(0)?).len(), 900);
    let group = broker.describe_group("g")?;
    assert!(group.partitions.iter().all(|it| it.lag() == Some(0)));
    broker.close()
}
