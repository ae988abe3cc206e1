//! The peers, each used as its authors intend.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use okaywal::{LogVoid, WriteAheadLog};
use redb::{Database, Durability, TableDefinition};

use crate::meter::{Figure, Meter};
use crate::{BATCH, EVENT, FLIGHT, Outcome, SLICE};

/// okaywal with `THREADS` threads. Each thread writes a batch as one entry and waits until it is durable.
/// okaywal uses one sync for concurrent entries.
///
/// The options follow okaywal's documentation, with reused 1 MiB files. With `LogVoid`, okaywal discards a
/// file's contents once the file is full.
pub fn okaywal<const THREADS: usize>(place: &Path) -> Outcome<Figure> {
    let log = WriteAheadLog::recover(place.join("okaywal"), LogVoid)?;
    let events = AtomicU64::new(0);
    let meter = Meter::start();
    let work = || -> std::io::Result<()> {
        while meter.elapsed() < SLICE {
            let mut entry = log.begin_entry()?;
            for _ in 0..BATCH {
                entry.write_chunk(&EVENT)?;
            }
            entry.commit()?;
            // Relaxed: the count is read after all threads have ended.
            events.fetch_add(BATCH, Ordering::Relaxed);
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS).map(|_| scope.spawn(work)).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic"))
    })?;
    Ok(meter.rate(events.into_inner()))
}

/// redb with a transaction for each batch. redb allows only one writer at a time.
pub fn redb(place: &Path) -> Outcome<Figure> {
    transactions(place, 1, |_| Durability::Immediate)
}

/// redb with 64 batches in each transaction. redb doesn't group transactions by itself, so this is what a
/// user would do with a queue in front of it.
pub fn redb_grouped(place: &Path) -> Outcome<Figure> {
    transactions(place, FLIGHT, |_| Durability::Immediate)
}

/// redb with one transaction per batch. Only every 64th transaction is durable, which also makes the earlier
/// transactions durable. This is redb's own way to reduce the number of syncs.
pub fn redb_relaxed(place: &Path) -> Outcome<Figure> {
    let durability =
        |number: u64| if number % FLIGHT == FLIGHT - 1 { Durability::Immediate } else { Durability::None };
    transactions(place, 1, durability)
}

fn transactions(place: &Path, batches: u64, durability: fn(u64) -> Durability) -> Outcome<Figure> {
    const TABLE: TableDefinition<u64, &[u8]> = TableDefinition::new("events");
    let database = Database::create(place.join("redb"))?;
    let meter = Meter::start();
    let (mut events, mut number) = (0, 0);
    loop {
        let durable = durability(number);
        let mut transaction = database.begin_write()?;
        transaction.set_durability(durable)?;
        {
            let mut table = transaction.open_table(TABLE)?;
            for _ in 0..batches * BATCH {
                table.insert(events, &EVENT[..])?;
                events += 1;
            }
        }
        transaction.commit()?;
        number += 1;
        if meter.elapsed() >= SLICE && matches!(durable, Durability::Immediate) {
            return Ok(meter.rate(events));
        }
    }
}
