//! Each change of an SQLite database is applied to a copy, once, although the program is killed
//! again and again.
//!
//!     cargo run -p sqlite-sync [KILLS]
//!
//! Triggers write the changes into the table `outbox`, in the transaction of the change. From there
//! they go into a topic, and then into the copy.

use annals::{Broker, Header, Producer, Rebalance, Record, Topic, TopicOptions};
use rusqlite::Connection;
use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

const ITEMS: &str = "CREATE TABLE IF NOT EXISTS items (id INTEGER PRIMARY KEY, name TEXT NOT NULL, stock INTEGER NOT NULL);";
const OUTBOX: &str = "
    CREATE TABLE IF NOT EXISTS outbox (number INTEGER PRIMARY KEY AUTOINCREMENT, id INTEGER NOT NULL, item TEXT);
    CREATE TRIGGER IF NOT EXISTS inserted AFTER INSERT ON items BEGIN
        INSERT INTO outbox (id, item) VALUES (NEW.id, json_object('name', NEW.name, 'stock', NEW.stock));
    END;
    CREATE TRIGGER IF NOT EXISTS updated AFTER UPDATE ON items BEGIN
        INSERT INTO outbox (id, item) SELECT OLD.id, NULL WHERE OLD.id <> NEW.id;
        INSERT INTO outbox (id, item) VALUES (NEW.id, json_object('name', NEW.name, 'stock', NEW.stock));
    END;
    CREATE TRIGGER IF NOT EXISTS deleted AFTER DELETE ON items BEGIN
        INSERT INTO outbox (id, item) VALUES (OLD.id, NULL);
    END;";
const POSITION: &str = "
    CREATE TABLE IF NOT EXISTS position (next_offset INTEGER NOT NULL, applied INTEGER NOT NULL);
    INSERT INTO position SELECT 0, 0 WHERE NOT EXISTS (SELECT * FROM position);";

/// Moves the changes from the outbox into the topic.
fn send_changes(source: &Connection, producer: &Producer, topic: &Topic) -> Result<()> {
    loop {
        // Also after a kill, the last record says which changes are in the topic.
        let last = topic.partition(0)?.last_record()?;
        let sent = last
            .iter()
            .flatten()
            .last()
            .and_then(|record| str::from_utf8(record.header("number")?).ok());
        source.execute(
            "DELETE FROM outbox WHERE number <= CAST(?1 AS INTEGER)",
            [sent.unwrap_or("0")],
        )?;
        let query = "SELECT CAST(number AS TEXT), CAST(id AS TEXT), item FROM outbox ORDER BY number LIMIT 1000";
        let mut query = source.prepare_cached(query)?;
        let changes = query
            .query_map([], |row| row.try_into())?
            .collect::<Result<Vec<(String, String, Option<String>)>, _>>()?;
        if changes.is_empty() {
            return Ok(());
        }
        for (number, id, item) in &changes {
            let change = item.as_ref().map_or(Record::tombstone(), Record::new);
            producer.send(
                topic,
                change.key(id).headers(&[Header::new("number", number)]),
            )?;
        }
        producer.flush().wait()?;
    }
}

/// Applies changes to the copy, until all before the offset `end` are there.
fn apply_changes(broker: &Broker, path: &Path, end: u64) -> Result<()> {
    let mut copy = Connection::open(path)?;
    copy.execute_batch(&format!("{ITEMS}{POSITION}"))?;
    let other = Connection::open(path)?;
    // The group says which member applies the changes, and the database says how far they were
    // applied.
    let consumer = broker
        .consumer()
        .group("copy")
        .subscribe(["changes"])
        .on_rebalance(move |event| {
            if let Rebalance::Assigned(positions) = event {
                let next_offset = next_offset(&other).expect("the table has a row");
                positions
                    .values_mut()
                    .for_each(|position| *position = next_offset);
            }
        });
    // However long a transaction takes, no other member applies the same changes meanwhile.
    let mut consumer = consumer.poll_interval_max(Duration::MAX).build()?;
    while next_offset(&copy)? < end {
        let changes = consumer.poll(Duration::from_secs(1))?;
        let transaction = copy.transaction()?;
        for change in &changes {
            let (id, item) = (
                str::from_utf8(change.key().unwrap_or_default())?,
                str::from_utf8(change.value())?,
            );
            if change.is_tombstone() {
                transaction.execute("DELETE FROM items WHERE id = ?1", [id])?;
            } else {
                transaction.execute(
                    "INSERT OR REPLACE INTO items VALUES (?1, ?2 ->> 'name', ?2 ->> 'stock')",
                    [id, item],
                )?;
            }
            // In the same transaction: both survive, or none.
            transaction.execute(
                "UPDATE position SET next_offset = ?1, applied = applied + 1",
                [change.offset() + 1],
            )?;
        }
        transaction.commit()?;
    }
    Ok(())
}

fn next_offset(copy: &Connection) -> rusqlite::Result<u64> {
    copy.query_row("SELECT next_offset FROM position", [], |row| row.get(0))
}

/// Changes, sends and applies, until it is killed.
fn work(directory: &Path) -> Result<()> {
    let broker = Broker::open(directory.join("log"))?;
    // One partition, so that all changes keep their order.
    let topic = broker.ensure_topic("changes", TopicOptions::new())?;
    let producer = broker.producer().build()?;
    let mut source = Connection::open(directory.join("source.db"))?;
    source.execute_batch(&format!("{ITEMS}{OUTBOX}"))?;
    let copy = directory.join("copy.db");
    thread::spawn(move || {
        // `apply_changes` returns only after an error. The next start resumes at that point.
        eprintln!("{:?}", apply_changes(&broker, &copy, u64::MAX));
        std::process::exit(1);
    });
    loop {
        let transaction = source.transaction()?;
        for _ in 0..fastrand::u32(1..10) {
            let (id, stock) = (fastrand::u32(..100), fastrand::u32(..1000));
            transaction.execute("DELETE FROM items WHERE id = ?1 AND stock % 3 = 0", [id])?;
            let change =
                "INSERT INTO items VALUES (?1, 'a book', ?2) ON CONFLICT DO UPDATE SET stock = ?2";
            transaction.execute(change, [id, stock])?;
        }
        transaction.commit()?;
        send_changes(&source, &producer, &topic)?;
    }
}

fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    if let [_, directory] = &arguments[..] {
        return work(directory.as_ref());
    }
    let kills = arguments.first().map_or(Ok(20), |kills| kills.parse())?;
    let directory = std::env::temp_dir().join(format!("annals-sqlite-{}", std::process::id()));
    for _ in 0..kills {
        let mut worker = Command::new(std::env::current_exe()?)
            .arg("work")
            .arg(&directory)
            .spawn()?;
        thread::sleep(Duration::from_millis(fastrand::u64(20..200)));
        assert!(
            worker.try_wait()?.is_none(),
            "the worker has ended by itself"
        );
        worker.kill()?;
        worker.wait()?;
    }

    // One more run without new changes.
    let broker = Broker::open(directory.join("log"))?;
    let topic = broker.topic("changes")?;
    let source = Connection::open(directory.join("source.db"))?;
    send_changes(&source, &broker.producer().build()?, &topic)?;
    let end = topic.partition(0)?.log_end_offset();
    apply_changes(&broker, &directory.join("copy.db"), end)?;

    source.execute("ATTACH ?1 AS copy", [directory.join("copy.db").to_str()])?;
    let count = |query: &str| source.query_row(query, [], |row| row.get::<_, u64>(0));
    let changes = count("SELECT seq FROM sqlite_sequence WHERE name = 'outbox'")?;
    println!(
        "{changes} changes were applied once each, although the program was killed {kills} times"
    );
    assert_eq!(
        (end, count("SELECT applied FROM copy.position")?),
        (changes, changes)
    );
    assert!(count("SELECT count(*) FROM items")? > 0);
    assert_eq!(
        count("SELECT count(*) FROM (SELECT * FROM main.items EXCEPT SELECT * FROM copy.items)")?,
        0
    );
    assert_eq!(
        count("SELECT count(*) FROM (SELECT * FROM copy.items EXCEPT SELECT * FROM main.items)")?,
        0
    );
    broker.close()?;
    Ok(std::fs::remove_dir_all(directory)?)
}
