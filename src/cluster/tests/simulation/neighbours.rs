//! Messages and files of one cluster reach another one.

use super::*;
use crate::cluster::raft::hard_state::HardStateFile;
use crate::cluster::types::ClusterId;
use crate::sys::disk::Directory;

/// The id of the neighbour's topic `orders` in the random simulation. Its partitions
/// are in the same shards as ours.
///
/// A request that is meant for the neighbour can arrive late, when our own broker has its address
/// again. That broker rightly accepts it, so the request must name no topic of our cluster.
const OTHER_ORDERS: u128 = ORDERS + 3000;

impl World {
    /// Starts a cluster of one broker at the address of a broker that is down. It has `orders`,
    /// too.
    pub(super) async fn start_neighbour(&mut self, number: u32, orders_id: u128) -> Server {
        self.starts += 1;
        let disk = SimDisk::new(self.starts);
        let options = NodeOptions {
            cluster_name: None,
            peers: BTreeSet::new(),
            ..self.options(number)
        };
        let neighbour = start(options, disk, self.starts).await.unwrap();
        neighbour.entered().await.unwrap();
        let node = &neighbour.node;
        node.context
            .submit(create("orders", orders_id))
            .await
            .unwrap();
        neighbour
    }

    /// While a broker is down, another cluster has its address. Each cluster sends requests to the
    /// other one, and neither may follow them.
    pub(super) async fn lend_address(&mut self, number: u32) {
        let image = after_crash(&self.disk(number));
        self.stop(number).await;
        let neighbour = self.start_neighbour(number, OTHER_ORDERS).await;
        let stranger = neighbour.node.clone();
        for other in (1..=self.count).filter(|other| *other != number) {
            let requests = [
                (stranger.clone(), other, ORDERS),
                (self.node(other), number, OTHER_ORDERS),
            ];
            for (from, to, topic_id) in requests {
                Types::spawn(async move { drop(propose_records(&from, to, topic_id).await) });
            }
        }
        nap(3_000_000).await;
        let orders = neighbour.broker.topic("orders").unwrap();
        assert_eq!(orders.partition(0).unwrap().log_end_offset(), 0);
        stranger.shut_down().await;
        self.start(number, image).await;
    }

    /// Starts a broker, and returns why it does not become a part of the cluster.
    pub(super) async fn refusal(&mut self, options: NodeOptions, disk: SimDisk) -> Error {
        self.starts += 1;
        match start(options, disk, self.starts).await {
            Ok(server) => {
                let error = server.entered().await.expect_err("the broker has opened");
                server.node.shut_down().await;
                error
            }
            Err(error) => error,
        }
    }
}

/// Asks the broker at the address `to` to append records to partition 0 of a topic.
async fn propose_records(from: &Node, to: u32, topic_id: u128) -> Result<Option<Session>> {
    let sender = Sender {
        node: 42,
        session: 1,
        sequence: 1,
        catalog_len: 0,
    };
    let request = Request::propose(2, Proposal::new(sender, [append(topic_id, 0)].iter()));
    let timeout = Duration::from_millis(500);
    from.context
        .rpc
        .call(&to.to_string(), Lane::Records, &request, timeout)
        .await
}

fn open_path(disk: &SimDisk, path: &[&str]) -> Arc<dyn Directory> {
    path.iter().fold(disk.root(), |parent, name| {
        parent.open_directory(name).unwrap()
    })
}

/// Replaces the file or directory `name` in `to` by a copy of the one in `from`.
fn copy_entry(from: &dyn Directory, to: &dyn Directory, name: &str) {
    if let Ok(source) = from.open_directory(name) {
        let _ = to.remove_directory(name);
        let target = to.create_directory(name).unwrap();
        for name in source.names().unwrap() {
            copy_entry(&*source, &*target, &name);
        }
    } else {
        let file = from.open_read_only(name).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        to.create(name).unwrap().write_at(&bytes, 0).unwrap();
    }
}

#[track_caller]
pub(super) fn assert_says(error: &Error, kind: ErrorKind, text: &str) {
    assert!(
        error.kind() == kind && error.to_string().contains(text),
        "expected {kind:?} with {text:?}, found {:?}: {error}",
        error.kind()
    );
}

#[test]
fn a_request_to_another_cluster_is_refused_with_the_reason() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        world.stop(3).await;
        let neighbour = world.start_neighbour(3, ORDERS).await;
        let error = propose_records(&world.node(1), 3, ORDERS)
            .await
            .unwrap_err();
        assert_says(&error, ErrorKind::Conflict, "3 belongs to another cluster");

        let mut ids = Vec::new();
        for node in [world.node(1), world.node(2), neighbour.node] {
            ids.push(node.statuses.describe().await.id);
        }
        assert!(ids[0] == ids[1] && ids[0] != ids[2], "{ids:?}");

        // One foreign address in the list does not keep a broker out, and the id survives.
        world.restart(&[2], SimDisk::after_power_cut).await;
        world.entered(2).await.unwrap();
        assert_eq!(world.node(2).statuses.describe().await.id, ids[0]);
    });
}

#[test]
fn a_response_from_another_cluster_is_not_believed() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let transport = NetTransport(world.net.clone(), "liar".to_owned());
        let replies = NetTransport(world.net.clone(), "liar".to_owned());
        let respond = move |from: &str, frame: Vec<u8>| {
            let header = Header {
                kind: Kind::Response,
                cluster: Some(ClusterId(7)),
                ..Header::split(&frame).unwrap().0
            };
            replies.send(from, Lane::Control, header.to_frame(&true));
        };
        transport.start(Inbox::new(respond)).unwrap();
        let (rpc, timeout) = (world.node(1).context.rpc.clone(), Duration::from_secs(1));
        let request = Request::leave(1, 0);
        let response = rpc.call("liar", Lane::Control, &request, timeout);
        let error = response.await.unwrap_err();
        assert_says(&error, ErrorKind::Conflict, "another cluster");
    });
}

#[test]
fn a_name_keeps_brokers_out_of_another_cluster() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let named = |world: &World, number, name: Option<&str>| NodeOptions {
            cluster_name: name.map(str::to_owned),
            ..world.options(number)
        };
        for name in [None, Some("test")] {
            let error = world.refusal(named(&world, 4, name), SimDisk::new(4)).await;
            assert_says(&error, ErrorKind::Conflict, "the cluster name \"shop\"");
        }
        assert_eq!(world.node(1).statuses.describe().await.brokers.len(), 3);

        // The directory remembers the name.
        let disk = world.stop(3).await;
        let renamed = named(&world, 3, Some("test"));
        let error = world.refusal(renamed, disk.after_kill()).await;
        assert_says(&error, ErrorKind::Conflict, "the cluster \"shop\"");
        let server = start(named(&world, 3, None), disk, 99).await.unwrap();
        server.entered().await.unwrap();
        assert_eq!(server.node.statuses.describe().await.name.unwrap(), "shop");
    });
}

#[test]
fn files_of_another_cluster_are_refused() {
    use ErrorKind::{Conflict, Diverged};
    // The directory, the name of what is copied into it, and the error.
    let cases: [(&[&str], _, _, _); 6] = [
        (
            &[],
            "~cluster",
            Conflict,
            "not from the cluster of its peers",
        ),
        (
            &["~cluster"],
            "state",
            Conflict,
            "another cluster or broker",
        ),
        (&["~cluster"], "2", Conflict, "another cluster or broker"),
        (
            &[],
            "news",
            Diverged,
            "topic news is not one of the cluster",
        ),
        (&["orders"], "0", Diverged, "other records at offset 0"),
        (&["orders"], "1", Diverged, "ends at offset 0"),
    ];
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        sleep(300).await;
        world.checkpoint(3);
        let own = world.stop(3).await;
        let neighbour = world.start_neighbour(3, ORDERS).await;
        neighbour
            .node
            .context
            .submit(create("news", 3))
            .await
            .unwrap();
        let orders = neighbour.broker.topic("orders").unwrap();
        let log = orders.partition(0).unwrap();
        log.append([Record::new("43")]).await.unwrap();
        neighbour.node.shut_down().await;
        let foreign = neighbour.disk.after_kill();
        for (path, name, kind, text) in cases {
            println!("{path:?}, {name}");
            // Afterwards, no leader remembers what an earlier try of broker 3 has acknowledged.
            world.restart(&[1, 2], SimDisk::after_kill).await;
            world.entered(1).await.unwrap();
            let disk = own.after_kill();
            copy_entry(&*open_path(&foreign, path), &*open_path(&disk, path), name);
            // Each try counts as a later start.
            let identity = HardStateFile::open(open_path(&disk, &["~cluster"])).unwrap();
            identity
                .update(|state| state.starts += world.starts)
                .unwrap();
            let error = world.refusal(world.options(3), disk).await;
            assert_says(&error, kind, text);
        }
    });
}

#[test]
fn an_older_format_is_refused() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let disk = world.stop(3).await;
        let state = open_path(&disk, &["~cluster"]).open("state").unwrap();
        state.write_at(&4_u32.to_le_bytes(), 8).unwrap();
        let error = world.refusal(world.options(3), disk).await;
        assert_says(
            &error,
            ErrorKind::Unsupported,
            "state: the file has version 4",
        );
    });
}
