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

use disruptor_engine::system::DiskSpace;
use disruptor_engine::{Options, Sequence};

use super::record::Record;
use super::rpc::{Ask, RETRY_DELAY, Rpc, TermBeat};
use super::snapshot::download;

/// The part of the reserve that events never take, because checkpoints and groups need it.
const MIN_FREE_BYTES: u64 = 1 << 20;

/// What a node does about its full disk.
#[derive(Debug, Default)]
pub(super) struct Room {
    pub(super) uses_reserve: bool,
    /// The sequence of the leader's oldest event, as `plan_for_full_disk` has learned it. The next opening of
    /// the stream uses it, and resets it to 0.
    leaders_oldest_event: Sequence,
}

fn space(directory: &Path) -> Option<DiskSpace> {
    DiskSpace::measure(directory, Options::LEAVE_FREE_BYTES)
}

/// Whether the disk has at least 1.5 times the space that a stream normally leaves free. Also true if the
/// free space is unknown.
fn has_room(directory: &Path) -> bool {
    let bytes_to_write = 0;
    space(directory).is_none_or(|it| it.has_room_for(bytes_to_write))
}

/// Asks the leader of this term for the sequence of its oldest event. Returns `None` if that fails.
async fn oldest_event_of_leader(rpc: &Rpc, term: u64) -> Option<Sequence> {
    // Ask for no events: a response names the leader's oldest event even then.
    let response = download(rpc, &Ask::Stored { term, from: 0, to: 0 }).await?;
    let Ok(Record::Events { first, .. }) = Record::decode(&response) else { return None };
    Some(first)
}

impl Room {
    /// Applies the decision of `plan_for_full_disk` to the `options` with which the stream is opened.
    pub(super) fn adjust_for_full_disk(&mut self, options: Options, directory: &Path) -> Options {
        // A full disk can't store the progress of consumer groups. The groups may then seem to need events
        // that the leader has already removed. Let retention remove those events anyway, but only for this
        // opening of the stream: `take` leaves 0, which releases no events.
        let leaders_oldest_event = std::mem::take(&mut self.leaders_oldest_event);
        let options = options.release_before(leaders_oldest_event);
        if self.uses_reserve
            && let Some(space) = space(directory)
        {
            // Events may fill most of the reserve, which is the space that a stream normally leaves free. A
            // small part stays free for checkpoints and the progress of groups.
            return options.leave_free(MIN_FREE_BYTES.min(space.reserve_bytes / 4));
        }
        options
    }

    /// Decides how to get disk space after the journal has failed. `adjust_for_full_disk` applies the
    /// decision when the stream is next opened. Call this before closing the stream.
    pub(super) async fn plan_for_full_disk(&mut self, rpc: &Rpc, lease: Duration) {
        let heartbeat_of_serving_leader = rpc.serving_term(lease);
        // The stream is still open, so its retention can free some space during this wait.
        let time_for_retention = tokio::time::sleep(RETRY_DELAY);
        let (serving, ()) = tokio::join!(heartbeat_of_serving_leader, time_for_retention);
        match serving {
            // A leader serves (accepts events). Plan to remove the events that it has removed.
            Ok(Some(TermBeat { term, .. })) => {
                if let Some(oldest) = oldest_event_of_leader(rpc, term).await {
                    self.leaders_oldest_event = oldest;
                }
            }
            // NATS has failed, so it is unknown whether a leader serves.
            Ok(None) => {}
            // Plan to store events in the reserve: the space that a stream normally leaves free.
            Err(_no_leader_serves) => self.uses_reserve = true,
        }
    }

    /// Stops using the reserve if the disk has room again. Returns true only if this call has stopped it.
    pub(super) fn stop_using_reserve_if_room(&mut self, directory: &Path) -> bool {
        if !self.uses_reserve || !has_room(directory) {
            return false;
        }
        self.uses_reserve = false;
        true
    }
}
