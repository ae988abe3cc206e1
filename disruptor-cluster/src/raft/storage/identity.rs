//! Tells a data directory from a copy of it. Raft is safe only if a voter never forgets, so a disk that was
//! restored or cloned must not vote under its old id.
//!
//! A node sends its `Stamp` in its pings. When a connection opens, each side sends its `Lineage`.
//!
//! | evidence | what the node does |
//! |---|---|
//! | a peer has seen a later [`Stamp`] of this disk | it takes a new id, and so do all its replicas |
//! | the directory's birth time has changed | it is in doubt, and doesn't vote until that is settled |

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::{files, lock, system};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::file::{read_file, write_file};
use crate::raft::formats::types::DiskId;
use crate::raft::world::World;

const FILE: &str = "identity";
const LOCK_FILE: &str = "lock";

/// How often the stamp advances. A rollback by less than this can go unnoticed by the peers.
const STAMP_INTERVAL: Duration = Duration::from_secs(1);

/// A server that has just stopped releases the directory only when its last thread ends.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

const MAX_BOOTS: usize = 64;

/// How far the pings of a running process may be ahead of its greeting. If they are further ahead, the
/// process was resumed from a snapshot of its machine, or its greeting was
/// [slow](DiskIdentity::has_overtaken).
const MAX_OVERTAKING_STAMPS: u64 = 4;

/// A point in a disk's life, which advances about once a second. It is on the disk before a peer learns of
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    /// Random for each start of the node.
    pub(crate) boot: u64,
    /// Rises through all boots. It is 0 while the disk is in doubt, so that peers don't take a copy's stamp
    /// for that of its original.
    count: u64,
}

/// A disk, with the last stamp of each of its recent boots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lineage {
    pub(crate) disk: DiskId,
    boots: Vec<Stamp>,
}

impl Lineage {
    fn new() -> Self {
        Self { disk: fastrand::u64(1..), boots: vec![Stamp { boot: fastrand::u64(..), count: 0 }] }
    }

    pub(crate) fn stamp(&self) -> Stamp {
        self.boots.last().copied().unwrap_or(Stamp { boot: 0, count: 0 })
    }

    fn next_count(&self) -> u64 {
        // Search all `boots`, because the latest has the count 0 while the disk is suspected of being a copy.
        self.boots.iter().map(|stamp| stamp.count).max().unwrap_or(0) + 1
    }

    fn set_count(&mut self, count: u64) {
        if let Some(stamp) = self.boots.last_mut() {
            stamp.count = count;
        }
    }

    /// Records a new boot. At most `MAX_BOOTS` are kept.
    fn reboot(&mut self) {
        self.boots.push(Stamp { boot: fastrand::u64(..), count: self.next_count() });
        if self.boots.len() > MAX_BOOTS {
            // No peer remembers a boot with the count 0, so such a boot goes before the oldest one.
            let unseen = self.boots.iter().position(|stamp| stamp.count == 0);
            self.boots.remove(unseen.unwrap_or(0));
        }
    }

    /// Whether this disk may have produced the stamp `seen`, which a peer has received under this disk's id.
    /// If not, another disk with the same id has produced it, and this disk is an outdated copy.
    fn includes(&self, seen: Stamp) -> bool {
        let current = self.stamp();
        // A greeting can be overtaken by the node's later pings.
        seen.boot == current.boot && seen.count <= current.count + MAX_OVERTAKING_STAMPS
            || self.boots.iter().any(|last| last.boot == seen.boot && last.count >= seen.count)
            // Its boot may have been dropped from the full list.
            || self.boots.len() == MAX_BOOTS && seen.count < self.boots[0].count
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Stored {
    lineage: Lineage,
    birth: Option<u64>,
    /// The latest stamp of each peer.
    seen: BTreeMap<DiskId, Stamp>,
}

impl Stored {
    /// Records a new boot in the file at `path`, and returns the contents that the node goes on with.
    fn add_boot(path: &Path, birth: Option<u64>) -> io::Result<Self> {
        let previous = match read_file::<Self>(path) {
            // The disk then gets a new id, which is always safe.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => None,
            read => read?,
        };
        let new_disk = Self { lineage: Lineage::new(), birth, seen: BTreeMap::new() };
        let mut next = previous.clone().unwrap_or(new_disk);
        next.lineage.reboot();
        if next.has_other_birth(birth) {
            // A changed creation time means that the directory is a copy, with the original's id. Peers must
            // not mistake its stamps for the original's. So use the count 0, which peers ignore.
            next.lineage.set_count(0);
        }
        match write_file(path, &next) {
            Ok(()) => Ok(next),
            // The disk may be full, and retention can make room only if the node starts. So go on with
            // `previous`, if there is one. `next` won't do, because peers must see only stored counts.
            Err(error) => {
                // The last process may have been killed before it had made `previous` durable. If this sync
                // fails too, the worst result is that the disk is later taken for a copy.
                drop(files::sync_parent(path));
                previous.ok_or(error)
            }
        }
    }

    /// Advances the stamp, unless the directory's `birth` shows that it is a copy.
    fn advance_stamp(&mut self, birth: Option<u64>) {
        // Peers must not record a copy's count as the original's. So a copy's count stays as `add_boot` left
        // it: 0, or the original's last count if the new boot couldn't be stored.
        if !self.has_other_birth(birth) {
            self.lineage.set_count(self.lineage.next_count());
        }
    }

    /// Whether the stored birth time and the `actual` one are both known, and differ.
    fn has_other_birth(&self, actual: Option<u64>) -> bool {
        self.birth.zip(actual).is_some_and(|(stored, actual)| stored != actual)
    }
}

pub(crate) struct DiskIdentity {
    path: PathBuf,
    /// The directory's birth time now.
    pub(crate) birth: Option<u64>,
    stored: Mutex<Stored>,
    pub(crate) disk: watch::Sender<DiskId>,
    /// The peers that have found nothing wrong with this disk.
    vouchers: Mutex<BTreeSet<DiskId>>,
    /// Whether an operator has said that the absent peers are lost.
    has_lost_peers: Mutex<bool>,
    /// Wakes `keep_stamping`, so that it writes the file before its interval is over.
    write_now: Notify,
    /// When the running write began.
    writing_since: Mutex<Option<Instant>>,
    _lock: File,
}

/// Locks the directory for as long as the returned file is open. Waits up to `LOCK_TIMEOUT` for the lock.
fn lock_directory(directory: &Path) -> io::Result<File> {
    let path = directory.join(LOCK_FILE);
    // NFS locks only what is open for writing, which a directory can't be.
    let locked = wait_for_lock(File::open(directory)?).or_else(|error| match error {
        TryLockError::WouldBlock => Err(error),
        TryLockError::Error(_) => {
            wait_for_lock(File::options().append(true).create(true).open(&path).map_err(TryLockError::Error)?)
        }
    });
    locked.map_err(|error| match error {
        TryLockError::WouldBlock => io::Error::other("another process uses it"),
        TryLockError::Error(error) => {
            io::Error::new(error.kind(), system::explain(&format!("cannot lock {}: {error}", path.display())))
        }
    })
}

fn wait_for_lock(file: File) -> Result<File, TryLockError> {
    let started = std::time::Instant::now();
    loop {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) if started.elapsed() < LOCK_TIMEOUT => {
                std::thread::sleep(LOCK_POLL_INTERVAL);
            }
            locked => return locked.map(|()| file),
        }
    }
}

impl DiskIdentity {
    /// Creates and locks the node's directory, and stores the stamp of a new boot.
    pub(crate) fn open(directory: &Path, world: &dyn World) -> io::Result<Self> {
        files::create_directories(directory)?;
        let _lock = lock_directory(directory)?;
        let path = directory.join(FILE);
        let birth = world.birth(directory);
        let stored = Stored::add_boot(&path, birth)?;
        Ok(Self {
            path,
            birth,
            disk: watch::Sender::new(stored.lineage.disk),
            stored: Mutex::new(stored),
            vouchers: Mutex::default(),
            has_lost_peers: Mutex::default(),
            write_now: Notify::new(),
            writing_since: Mutex::default(),
            _lock,
        })
    }

    pub(crate) fn id(&self) -> DiskId {
        *self.disk.borrow()
    }

    /// Returns for how long the running write has taken.
    pub(crate) fn stall(&self) -> Option<Duration> {
        lock(&self.writing_since).map(|start| start.elapsed())
    }

    pub(crate) fn lineage(&self) -> Lineage {
        lock(&self.stored).lineage.clone()
    }

    pub(crate) fn stamp(&self) -> Stamp {
        lock(&self.stored).lineage.stamp()
    }

    /// Whether this disk has advanced so far since it sent the lineage `greeted` that a peer may find that
    /// lineage outdated, although the disk is no copy.
    ///
    /// Elapsed time doesn't bound this: a greeting can be under way for seconds, and each peer that has
    /// restarted meanwhile causes an extra stamp. But no peer has seen a stamp beyond the current one. So if
    /// `greeted` includes that stamp, only another disk's stamp can make it outdated.
    pub(crate) fn has_overtaken(&self, greeted: &Lineage) -> bool {
        !greeted.includes(self.stamp())
    }

    /// Returns false if a peer's disk is an outdated copy, because it lacks a stamp that this node has seen
    /// from that disk. Otherwise remembers the peer's current stamp, and returns true.
    pub(crate) fn remember_unless_outdated(&self, peer: &Lineage) -> bool {
        let seen = lock(&self.stored).seen.get(&peer.disk).copied();
        let is_current = seen.is_none_or(|seen| peer.includes(seen));
        if is_current {
            self.remember_stamp(peer.disk, peer.stamp());
        }
        is_current
    }

    /// The first stamp of each boot of the peer is written to this node's file at once.
    pub(crate) fn remember_stamp(&self, peer: DiskId, stamp: Stamp) {
        let mut stored = lock(&self.stored);
        let previous_count = stored.seen.get(&peer).map_or(0, |previous| previous.count);
        // Ignore a stamp that is no later than the known one. That includes the count 0, which a disk sends
        // while it may be a copy.
        if stamp.count <= previous_count {
            return;
        }
        let previous = stored.seen.insert(peer, stamp);
        if previous.is_none_or(|previous| previous.boot != stamp.boot) {
            self.write_now.notify_one();
        }
    }

    /// Records that this peer has checked this disk's stamps, and found nothing wrong.
    pub(crate) fn record_vouched_by(&self, peer: DiskId) {
        lock(&self.vouchers).insert(peer);
    }

    /// Whether `disk` is this one, or belongs to a peer that has found nothing wrong with this disk's stamps.
    pub(crate) fn is_vouched_by(&self, disk: DiskId) -> bool {
        disk == self.id() || lock(&self.vouchers).contains(&disk)
    }

    /// Whether an operator has said that the absent peers are lost, so that the node needn't wait for them.
    pub(crate) fn has_lost_peers(&self) -> bool {
        *lock(&self.has_lost_peers)
    }

    pub(crate) fn declare_absent_peers_lost(&self) {
        *lock(&self.has_lost_peers) = true;
    }

    /// Whether the directory is a copy that has yet to decide between keeping its id and taking a new one. A
    /// copy is recognized by its changed creation time (`birth`).
    pub(crate) fn is_in_doubt(&self) -> bool {
        lock(&self.stored).has_other_birth(self.birth)
    }

    /// Accepts the directory's present birth time as the expected one.
    pub(crate) fn end_doubt(&self) {
        lock(&self.stored).birth = self.birth;
        self.write_now.notify_one();
    }

    /// Gives this disk a new id, because it has turned out to be a copy. Does nothing unless its current id
    /// is `outdated`.
    ///
    /// `keep_stamping` stores the new id later. If the node crashes before that, it detects the copy again.
    pub(crate) fn replace_disk_id(&self, outdated: DiskId) {
        if self.id() == outdated {
            let lineage = Lineage::new();
            tracing::warn!(outdated, disk = lineage.disk, "this disk is a copy, and takes a new id");
            lock(&self.stored).lineage = lineage.clone();
            self.end_doubt();
            self.disk.send_replace(lineage.disk);
        }
    }

    /// Advances this disk's stamp, and writes it to the file along with the stamps that were seen from peers.
    pub(crate) async fn keep_stamping(&self, world: &Arc<dyn World>) {
        loop {
            let _ = tokio::time::timeout(STAMP_INTERVAL, self.write_now.notified()).await;
            let mut next = lock(&self.stored).clone();
            next.advance_stamp(self.birth);
            let lineage = next.lineage.clone();
            // `writing_since` lets the replicas detect a stalled disk.
            let path = self.path.clone();
            let job_world = Arc::clone(world);
            let job = move || job_world.check_disk().and_then(|()| write_file(&path, &next));
            *lock(&self.writing_since) = Some(Instant::now());
            let written = world.unblock(job).await;
            *lock(&self.writing_since) = None;
            // Peers get the stamp from `self.stored`, so put it there only after a successful write. A crash
            // can lose an unwritten stamp, and a peer that had seen it would then call this disk outdated.
            // If the disk has taken a new id during the write, `lineage` is obsolete.
            if written.is_ok() && lineage.disk == self.id() {
                lock(&self.stored).lineage = lineage;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_includes_its_own_past_but_not_that_of_its_copies() {
        let mut disk = Lineage::new();
        let mut snapshot = disk.clone();
        let early = disk.stamp();
        disk.boots[0].count += 5;
        let mut clone = disk.clone();
        let late = disk.stamp();
        assert!(!snapshot.includes(late), "a machine's snapshot has its memory, too");
        [&mut disk, &mut snapshot, &mut clone].into_iter().for_each(Lineage::reboot);
        assert!(disk.includes(early) && disk.includes(late) && snapshot.includes(early));
        assert!(!snapshot.includes(late) && !clone.includes(disk.stamp()));
        (0..10).for_each(|_| snapshot.reboot());
        assert!(!snapshot.includes(late), "counting on doesn't make up for what was lost");
        (0..MAX_BOOTS).for_each(|_| disk.reboot());
        assert!(disk.includes(late));
    }

    #[test]
    fn a_moved_disk_keeps_its_past_while_it_is_in_doubt() {
        let directory = tempfile::tempdir().expect("created");
        let path = directory.path().join(FILE);
        let birth = Some(1);
        let birth_after_move = Some(2);
        let mut stored = Stored::add_boot(&path, birth).expect("written");
        (0..10).for_each(|_| stored.advance_stamp(birth));
        write_file(&path, &stored).expect("written");
        let seen = stored.lineage.stamp();

        // A node that can't store its new boot goes on with the previous one.
        stored.advance_stamp(birth_after_move);
        assert_eq!(stored.lineage.stamp(), seen);

        for _ in 0..2 * MAX_BOOTS {
            let lineage = Stored::add_boot(&path, birth_after_move).expect("written").lineage;
            assert!(lineage.includes(seen) && lineage.boots.len() <= MAX_BOOTS);
            assert_eq!(lineage.stamp().count, 0);
        }
    }
}
