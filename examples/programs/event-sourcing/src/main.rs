//! Four writers move money between accounts at the same time. No account is ever below zero, and no
//! money appears or gets lost.
//!
//!     cargo run -p event-sourcing
//!
//! Nothing is locked. Each writer decides based on the events that it has read, and appends only if
//! no other event was appended meanwhile. Otherwise it reads the new events and decides again.

use annals::{Broker, Durability, ErrorKind, Partition, Record, RecordBuf, Result, TopicOptions};
use std::collections::BTreeMap;
use std::thread;

const ACCOUNTS: [&str; 4] = ["alice", "bob", "carol", "dave"];
const TRANSFERS: usize = 500;

/// The balances after all events before `next_offset`.
#[derive(Default)]
struct Bank {
    balances: BTreeMap<String, i64>,
    next_offset: u64,
}

impl Bank {
    /// Reads the events that were appended meanwhile.
    fn catch_up(&mut self, events: &Partition) -> Result<()> {
        // Read events that are not durable yet, too. That is safe: what this writer appends after
        // them cannot survive a power cut without them.
        for records in events.read(self.next_offset).level(Durability::Written) {
            for event in &records? {
                let account = String::from_utf8_lossy(event.key().unwrap_or_default()).into_owned();
                let amount: i64 = event.json()?;
                let balance = self.balances.entry(account).or_default();
                *balance += amount;
                assert!(
                    *balance >= 0,
                    "an account is below zero at offset {}",
                    event.offset()
                );
                self.next_offset = event.offset() + 1;
            }
        }
        Ok(())
    }

    /// Moves money, if there is enough. Returns how often another writer was faster, or `None` if
    /// there was not enough.
    fn transfer(
        &mut self,
        events: &Partition,
        from: &str,
        to: &str,
        amount: i64,
    ) -> Result<Option<usize>> {
        for conflicts in 0.. {
            self.catch_up(events)?;
            if self.balances[from] < amount {
                return Ok(None);
            }
            let taken = RecordBuf::json(&-amount)?.key(from);
            let given = RecordBuf::json(&amount)?.key(to);
            // One batch: both events are stored, or none.
            match events.append_if(self.next_offset, [taken, given]).wait() {
                Ok(_) => return Ok(Some(conflicts)),
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                Err(error) => return Err(error),
            }
        }
        unreachable!("the loop ends by returning")
    }
}

/// Makes random transfers. Returns how many succeeded, and how many conflicts there were.
fn write(events: &Partition, seed: u64) -> Result<(usize, usize)> {
    let (mut bank, mut random) = (Bank::default(), fastrand::Rng::with_seed(seed));
    let (mut transfers, mut conflicts) = (0, 0);
    for _ in 0..TRANSFERS {
        let (from, to) = (random.usize(..4), random.usize(..4));
        if let Some(count) =
            bank.transfer(events, ACCOUNTS[from], ACCOUNTS[to], random.i64(1..=100))?
        {
            transfers += 1;
            conflicts += count;
        }
    }
    Ok((transfers, conflicts))
}

fn main() -> Result<()> {
    let directory = std::env::temp_dir().join(format!("annals-bank-{}", std::process::id()));
    let broker = Broker::open(&directory)?;
    let events = broker
        .create_topic("accounts", TopicOptions::new())?
        .partition(0)?;
    events
        .append(ACCOUNTS.map(|account| Record::new("100").key(account)))
        .wait()?;

    let writers = [1, 2, 3, 4].map(|seed| {
        let events = events.clone();
        thread::spawn(move || write(&events, seed))
    });
    let (mut transfers, mut conflicts) = (0, 0);
    for writer in writers {
        let result = writer.join().expect("a writer has panicked")?;
        (transfers, conflicts) = (transfers + result.0, conflicts + result.1);
    }

    // Any reader of all events gets the same balances.
    let mut bank = Bank::default();
    bank.catch_up(&events)?;
    println!(
        "{transfers} transfers, decided again {conflicts} times because another writer was faster: \
         {:?}",
        bank.balances
    );
    assert_eq!(bank.balances.values().sum::<i64>(), 400);
    assert_eq!(events.log_end_offset(), 4 + 2 * transfers as u64);
    broker.close()?;
    Ok(std::fs::remove_dir_all(directory)?)
}
