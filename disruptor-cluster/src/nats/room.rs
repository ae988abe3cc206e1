//! How a replica with a full disk gets room again.
//!
//! Retention waits for the groups, whose progress lies in the log behind events that the replica can't store.
//! There are two ways out:
//!
//! | situation | what the replica does |
//! |---|---|
//! | a leader serves without this replica | it lets retention remove the events that the leader has removed |
//! | no leader serves | it stores the last events in the *reserve*, the space that a stream leaves free |
//!
//! A leader refuses new events while its majority needs a replica that uses its reserve. The log then has
//! only acks and other progress, which the replica can store.

use std::path::Path;
use std::time::Duration;

use disruptor_engine::{Options, Sequence};
use futures_util::StreamExt;
use tokio::time::error::Elapsed;

use super::node::{Node, RETRY_DELAY};
use super::record::Record;
use super::rpc::{Ask, Rpc, TermBeat};
use super::snapshot::download;

/// The part of the reserve that events never take, because checkpoints and groups need it.
const MIN_FREE_BYTES: u64 = 1 << 20;

/// What a node does about its full disk.
#[derive(Debug, Default)]
pub(super) struct Room {
    pub(super) uses_reserve: bool,
    /// The leader's oldest event, until the stream is next opened.
    released: Sequence,
}

/// Returns the free bytes of a directory's disk, and the size of its reserve.
fn space(directory: &Path) -> Option<(u64, u64)> {
    let system = rustix::fs::statvfs(directory).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(system.f_frsize);
    Some((bytes(system.f_bavail), Options::LEAVE_FREE_BYTES.min(bytes(system.f_blocks) / 32)))
}

impl Room {
    /// Returns the options with which to open the stream now.
    pub(super) fn apply(&mut self, options: Options, directory: &Path) -> Options {
        let options = options.release_before(std::mem::take(&mut self.released));
        match self.uses_reserve.then(|| space(directory)).flatten() {
            Some((_, reserve)) => options.leave_free(MIN_FREE_BYTES.min(reserve / 4)),
            None => options,
        }
    }
}

/// Waits for the heartbeat of a leader that serves. Returns `None` if NATS fails.
pub(super) async fn serving_term(rpc: &Rpc, lease: Duration) -> Result<Option<TermBeat>, Elapsed> {
    let serving = async {
        let mut beats = rpc.subscribe_beats().await.ok()?;
        loop {
            let term = rpc.read_beat(&beats.next().await?).and_then(|(_, term, _)| term);
            if let Some(term) = term.filter(|it| it.is_serving) {
                return Some(term);
            }
        }
    };
    tokio::time::timeout(lease / 2, serving).await
}

impl Node {
    /// Decides how to open the stream after its journal has failed. The stream must still be open, so that
    /// its retention runs meanwhile.
    pub(super) async fn seek_room(&mut self) {
        let (serving, ()) =
            tokio::join!(serving_term(&self.rpc, self.lease()), tokio::time::sleep(RETRY_DELAY));
        match serving {
            Ok(Some(TermBeat { term, .. })) => {
                // A response begins with the leader's oldest event, even if it has no events.
                let response = download(&self.rpc, &Ask::Stored { term, from: 0, to: 0 }).await;
                if let Some(Ok(Record::Events { first, .. })) = response.map(|it| Record::decode(&it)) {
                    self.room.released = first;
                }
            }
            Ok(None) => {}
            Err(_) => self.room.uses_reserve = true,
        }
    }

    /// Stops using the reserve once the disk has clearly more room than that. Returns whether it did so now.
    pub(super) fn check_room(&mut self) -> bool {
        let has_room = self.room.uses_reserve
            && space(self.directory()).is_none_or(|(free, reserve)| free >= reserve + reserve / 2);
        self.room.uses_reserve &= !has_room;
        has_room
    }
}
