//! Macros for builder methods, `Debug` implementations and documentation examples.

/// Defines builder methods. `linger: Duration => linger;` takes a `Duration` and sets the field
/// `linger`. If a method follows the field, as in `client_id: String => client_id, for_members;`,
/// that method is called with the name of the option.
macro_rules! setters {
    ($($(#[$attribute:meta])* $name:ident: $type:ty => $($field:ident).+ $(, $then:ident)?;)*) => {$(
        $(#[$attribute])*
        #[must_use]
        pub fn $name(mut self, $name: $type) -> Self {
            self.$($field).+ = $name.into();
            self$(.$then(stringify!($name)))?
        }
    )*};
}

/// Implements `Debug` with selected fields. `debug!(Topic, |topic| name:
/// topic.inner.name);` gives `Topic { name: "orders", .. }`.
macro_rules! debug {
    ($(<$parameter:ident $(: ?$sized:ident)?>)? $name:ident $(<$($argument:tt),+>)?, |$this:ident| $($field:ident: $value:expr),+) => {
        impl $(<$parameter $(: ?$sized)?>)? std::fmt::Debug for $name $(<$($argument),+>)? {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                let $this = self;
                formatter.debug_struct(stringify!($name))$(.field(stringify!($field), &$value))+.finish_non_exhaustive()
            }
        }
    };
}

/// Begins or ends an example in the documentation, so that the hidden lines of all examples are
/// written once.
///
/// `#[doc = example!(clock, disk)]` opens the code block, imports the crate, and adds these parts
/// of `given!`. `#[doc = example!(end)]` closes the block. The lines between them can use `?`.
macro_rules! example {
    (end) => {
        "# Ok::<(), Box<dyn std::error::Error>>(())\n```"
    };
    ($($part:ident),*) => {
        concat!("```\n# use annals::{*, disk::*, streams::*};\n# use std::time::Duration;\n", $(given!($part)),*)
    };
}

/// Begins an example inside of `setters!`. A comment that passes through a macro keeps the space
/// after its `///`, and a fence that begins with a space removes it.
macro_rules! setter_example {
    ($($part:ident),*) => {
        concat!(" ", example!($($part),*))
    };
}

/// The variables that an example can begin with. If the reader has to know what they contain, a
/// visible comment says it.
///
/// Brokers and partitions are in memory, have a manual `clock` and no background thread. So each
/// run is the same.
#[rustfmt::skip]
macro_rules! given {
    (clock) => { "# let clock = Clock::manual(Timestamp::from_millis(0));\n" };
    (disk) => { "# let disk = SimDisk::new(1);\n" };
    // A real directory that does not exist yet. It is removed at the end. Under an emulator, the
    // examples are threads of one process.
    (path) => { "\
        # let owner = (std::process::id(), std::thread::current().id());\n\
        # let path = std::env::temp_dir().join(format!(\"annals-example-{}-{:?}\", owner.0, owner.1));\n\
        # struct Remove(std::path::PathBuf);\n\
        # impl Drop for Remove { fn drop(&mut self) { let _ = std::fs::remove_dir_all(&self.0); } }\n\
        # let _remove = Remove(path.clone());\n"
    };
    (segment) => { concat!(given!(path), "\
        # use annals::dump::*;\n\
        # Partition::open(&path)?.append([Record::new(\"42\")]).wait()?;\n\
        # let segment = path.join(\"tail-1\");\n\
        // `segment` is the path of a segment file with one record, \"42\".\n"
    )};
    (options) => { concat!(given!(clock), given!(disk), "\
        # let options = Partition::options().clock(clock.clone()).maintenance(Maintenance::Manual);\n\
        // `options` has a manual `clock` and no background thread. `disk` is a `SimDisk`.\n"
    )};
    (log) => { concat!(given!(clock), given!(disk), "\
        # let log = Partition::options().clock(clock.clone()).maintenance(Maintenance::Manual).open_in(disk.root())?;\n"
    )};
    (abc) => { concat!(given!(log), "\
        # for value in [\"a\", \"b\", \"c\"] { log.append([Record::new(value)]).wait()?; }\n\
        // `log` has the records \"a\", \"b\" and \"c\", in three batches.\n"
    )};
    (broker) => { concat!(given!(clock), "\
        # let broker = Broker::options().clock(clock.clone()).maintenance(Maintenance::Manual).open_in_memory()?;\n"
    )};
    (topic) => { concat!(given!(broker), "\
        # let orders = broker.create_topic(\"orders\", TopicOptions::new())?;\n"
    )};
    (orders) => { concat!(given!(topic), "\
        # orders.partition(0)?.append([\"a\", \"b\", \"c\"].map(Record::new)).wait()?;\n\
        // The topic \"orders\" has one partition, with the records \"a\", \"b\" and \"c\".\n"
    )};
    (consumer) => { concat!(given!(orders), "\
        # let mut consumer = broker.consumer().group(\"billing\").assign([(\"orders\", 0)]).build()?;\n\
        // `consumer` reads this partition for the group \"billing\".\n"
    )};
    (record) => { concat!(given!(topic), "\
        # let headers = [Header::new(\"type\", \"paid\")];\n\
        # orders.partition(0)?.append([Record::new(\"42\").key(\"alice\").headers(&headers)]).wait()?;\n\
        # let records = orders.partition(0)?.read(0).next().unwrap()?;\n\
        # let record = records.first().unwrap();\n\
        // `record` has the key \"alice\", the value \"42\" and the header \"type\" = \"paid\".\n"
    )};
    (table) => { concat!(given!(broker), "\
        # let prices = broker.create_topic(\"prices\", TopicOptions::new())?;\n\
        # prices.partition(0)?.append([\"40\", \"42\"].map(|price| Record::new(price).key(\"apple\"))).wait()?;\n\
        // The topic `prices` has two records with the key \"apple\": first \"40\", then \"42\".\n"
    )};
    (count) => { "\
        # fn count(count: &mut u64, _: &RecordRef<'_>, output: &mut Output<'_>) {\n\
        #     *count += 1;\n\
        #     output.send(\"counts\", Record::new(&count.to_string()));\n\
        # }\n\
        // The function `count` adds 1 to the key's state, and sends the sum to \"counts\".\n"
    };
    (process) => { concat!(given!(orders), given!(count), "\
        # let counts = broker.create_topic(\"counts\", TopicOptions::new())?;\n"
    )};
    (seconds) => { "let second = |second: i64| Timestamp::from_millis(second * 1000);\n" };
    (network) => { "# use annals::cluster::*;\n# let network = MemoryNetwork::new();\n" };
    (detached) => { concat!(given!(network), given!(disk), "\
        # let cluster = Cluster::new(1, \"one\", network.transport(\"one\"));\n\
        # let broker = Broker::options().cluster(cluster).open_in(disk.root())?;\n\
        # broker.create_topic(\"orders\", TopicOptions::new())?.partition(0)?.append([Record::new(\"42\")]).wait()?;\n\
        # broker.close()?;\n\
        // `disk` belongs to a stopped broker of a cluster, which has one record.\n\
        let report = Cluster::detach_in(disk.root(), &[])?;\n"
    )};
    (cluster) => { concat!(given!(network), "\
        # let cluster = Cluster::new(1, \"one\", network.transport(\"one\"));\n\
        # let broker = Broker::options().cluster(cluster.clone()).open_in_memory()?;\n\
        // `cluster` has one open broker, with the number 1 and the address \"one\".\n"
    )};
    // A port that no other test takes. `tests/support/ports.rs` explains the lock.
    (address) => { "\
        # use annals::cluster::*;\n\
        # let addresses = (20_000..32_000).map(|port| std::net::SocketAddr::from(([127, 0, 0, 1], port)));\n\
        # let mut locks = addresses.filter_map(|it| Some((std::net::UdpSocket::bind(it).ok()?, it)));\n\
        # let is_free = |it: &_| std::net::TcpStream::connect_timeout(it, Duration::from_millis(100)).is_err();\n\
        # let (_lock, address) = locks.find(|it| is_free(&it.1)).ok_or(\"no port is free\")?;\n\
        # let address = address.to_string();\n"
    };
    (remote) => { concat!(given!(address), "\
        # let broker = Broker::options().cluster(Cluster::tcp(1, &address)).open_in_memory()?;\n\
        // A cluster has one broker, with the number 1, which listens at `address`.\n"
    )};
    // Examples of the client are skipped without the server.
    (server) => { "\
        # #[cfg(feature = \"kafka\")] let served = Broker::options().open_in_memory()?;\n\
        # #[cfg(feature = \"kafka\")] let server = kafka::KafkaServer::bind(&served, \"127.0.0.1:0\")?;\n\
        # #[cfg(feature = \"kafka\")] let address = server.address().to_string();\n\
        # #[cfg(not(feature = \"kafka\"))] let address: String = return Ok(());\n"
    };
    // The texts of the certificates that the tests use.
    (certificates) => { "\
        # use annals::cluster::*;\n\
        # let read = |name| std::fs::read(format!(\"tests/certificates/cluster/{name}.pem\"));\n\
        # let (authority_pem, certificate_pem, key_pem) = (read(\"ca\")?, read(\"cert\")?, read(\"key\")?);\n"
    };
}
