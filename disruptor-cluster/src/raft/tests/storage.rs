//! Runs openraft's test suite on our log and state machine, and opens and scrubs damaged replicas.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use disruptor_engine::Error;
use disruptor_engine::replica::Batch;
use disruptor_journal::Error as JournalError;
use openraft::StorageError;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::testing::log::{StoreBuilder, Suite};
use tokio::runtime::Handle;

use super::machines::Network;
use super::servers::{options, settings};
use crate::raft::formats::message::Past;
use crate::raft::formats::types::Key;
use crate::raft::formats::types::{Change, Content, Events, HistoryId, Id, StoredEntry, Types};
use crate::raft::running::node::Node;
use crate::raft::storage::dropped;
use crate::raft::storage::log::Log;
use crate::raft::storage::machine::Machine;
use crate::raft::storage::replica_directory::{ReplicaDirectory, log_name};
use crate::raft::storage::store::{Repair, Store};
use crate::raft::storage::wal::{Record, Wal, find_damage};
use crate::replication::repair::{find_gap, salvage_events};
use crate::replication::{Replication, move_aside, moved_aside};

/// A node without peers, which lends its storage to the replicas of a test.
struct TestNode {
    _list: Replication,
    node: Arc<Node>,
    directory: tempfile::TempDir,
}

impl TestNode {
    fn start() -> Self {
        let directory = tempfile::tempdir().expect("created");
        let machine = Arc::<Network>::default().boot("a", 0);
        let settings = settings("a", &["b"], directory.path());
        let (node, _list) = Node::start(settings, machine, Handle::current()).expect("started");
        Self { _list, node, directory }
    }

    /// Returns a replica in this subdirectory.
    fn replica_directory(&self, name: &str) -> ReplicaDirectory {
        let storage = Arc::clone(&self.node.storage);
        ReplicaDirectory::new(storage, Key::new("stream", 1), self.directory.path().join(name), options())
    }
}

#[track_caller]
fn open(replica_directory: &ReplicaDirectory) -> Store {
    replica_directory.open(Repair::Nothing, &mut drop).expect("opened")
}

/// Opens and closes a replica, and returns its id.
#[track_caller]
fn open_once(replica_directory: &ReplicaDirectory) -> u64 {
    let store = open(replica_directory);
    let replica = store.replica;
    store.close(|| ());
    replica
}

/// Returns an entry with two events of one byte each.
fn entry(index: u64, first: i64, bytes: &[u8]) -> StoredEntry {
    let batch = Batch::from_lengths(first, &[1, 1], bytes).expect("the lengths are right");
    StoredEntry {
        id: Id { term: 1, leader: 1, index },
        content: Content::Change(Change::Events(Events(Arc::new(batch)))),
    }
}

struct Builder(Arc<Node>);

type Guard = (Store, tempfile::TempDir);

impl StoreBuilder<Types, Log, Machine, Guard> for Builder {
    async fn build(&self) -> Result<(Guard, Log, Machine), StorageError<Types>> {
        let directory = tempfile::tempdir().expect("created");
        let storage = Arc::clone(&self.0.storage);
        let replica_directory =
            ReplicaDirectory::new(storage, Key::new("stream", 1), directory.path().join("stream"), options());
        let store = open(&replica_directory);
        let machine = store.machine.clone();
        Ok(((store, directory), machine.log.clone(), machine))
    }
}

#[tokio::test(start_paused = true)]
async fn the_storage_passes_the_suite_of_openraft() {
    let node = TestNode::start();
    Suite::test_all(Builder(Arc::clone(&node.node))).await.expect("passed");
}

#[tokio::test(start_paused = true)]
async fn a_founder_that_stops_before_its_first_entry_has_no_history() {
    let node = TestNode::start();
    let replica_directory = node.replica_directory("stream");
    let store = open(&replica_directory);
    let history = HistoryId::begin(1, 0);
    assert_eq!(store.machine.log.adopt_with_first_entry(history), history);
    assert!(store.machine.log.state().writing_since.is_none());
    store.close(|| ());

    let store = open(&replica_directory);
    assert_eq!(store.machine.log.state().history, None);
    assert_eq!(store.past, Past::Nothing);
    store.close(|| ());
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_restart_keeps_the_replicas_id() {
    let node = TestNode::start();
    let replica_directory = node.replica_directory("stream");
    let replica = open_once(&replica_directory);
    replica_directory.open(Repair::ReplaceStream(7), &mut drop).expect("restarted").close(|| ());

    fs::write(node.directory.path().join("stream.aside-9000000000.tar.gz"), b"").expect("written");
    for has_log_moved in [false, true] {
        // Take back the last steps of the restart.
        let old = node.directory.path().join("old");
        let next = old.join("raft/next");
        fs::create_dir_all(old.join("raft")).expect("created");
        fs::rename(&replica_directory.directory, &next).expect("moved");
        if !has_log_moved {
            let log = log_name(replica);
            fs::rename(next.join("raft").join(&log), old.join("raft").join(&log)).expect("moved");
        }
        fs::rename(&old, &replica_directory.directory).expect("moved");
        move_aside(&replica_directory.directory).expect("moved");
        // A server creates the directory before it opens the replica.
        fs::create_dir(&replica_directory.directory).expect("created");

        let mut lines = Vec::new();
        let store = replica_directory.open(Repair::Nothing, &mut |line| lines.push(line)).expect("opened");
        assert!(format!("{lines:?}").contains("finished an interrupted replacement"), "{lines:?}");
        assert!(moved_aside(&replica_directory.directory).is_empty(), "the old stream was blank");
        assert_eq!(store.replica, replica);
        assert_eq!(store.stream.committed(), 7);
        store.close(|| ());
    }
}

#[tokio::test(start_paused = true)]
async fn a_half_restarted_replica_that_is_moved_back_keeps_its_log() {
    let node = TestNode::start();
    let replica_directory = node.replica_directory("stream");
    let replica = open_once(&replica_directory);

    // The marker tells this log from a new one with the same name.
    let log = replica_directory.log_directory(replica);
    fs::write(log.join("marker"), b"").expect("written");
    let next = replica_directory.raft_directory().join("next");
    let checkpoint = replica_directory.checkpoint_path();
    let next_checkpoint =
        next.join(checkpoint.strip_prefix(&replica_directory.directory).expect("it is inside"));
    for state in ["intact", "damaged", "missing"] {
        fs::create_dir_all(next.join("raft")).expect("created");
        if state != "missing" {
            fs::copy(&checkpoint, &next_checkpoint).expect("copied");
        }
        if state == "damaged" {
            fs::write(&next_checkpoint, b"damaged").expect("written");
        }
        fs::rename(&log, next.join("raft").join(log_name(replica))).expect("moved");

        let store = open(&replica_directory);
        assert_eq!(store.replica, replica, "the prepared checkpoint is {state}");
        assert!(log.join("marker").exists(), "the prepared checkpoint is {state}");
        assert!(!next.exists());
        store.close(|| ());
    }
}

/// Puts a link to itself at this path. Opening it fails like a lack of file descriptors does, with an error
/// that shows no damage. Unlike permissions, this also stops root.
fn obstruct(path: &Path) {
    symlink(path, path).expect("linked");
}

/// Creates a replica that has the events 0 and 1 only in the log of a former id. Returns that log.
fn write_former_log(replica_directory: &ReplicaDirectory) -> PathBuf {
    open_once(replica_directory);
    // No replica draws the id 0.
    let log = replica_directory.log_directory(0);
    let (mut wal, _) =
        Wal::open(&log, 0, 0, &replica_directory.storage.open_logs, |_, _| ()).expect("created");
    wal.write(&[Record::Entry(entry(1, 0, b"ab"))]).expect("written");
    wal.suspend().expect("suspended");
    log
}

#[tokio::test(start_paused = true)]
async fn events_that_a_leader_replaces_are_kept_until_retention_passes_them() {
    let node = TestNode::start();
    let replica_directory = node.replica_directory("stream");
    let store = open(&replica_directory);
    let mut log = store.machine.log.clone();
    let entries = [entry(0, 0, b"ab"), entry(1, 2, b"cd"), entry(2, 4, b"ef")];
    log.append(entries.map(Into::into), IOFlushed::noop()).await.expect("appended");
    log.truncate_after(Some(Id { term: 1, leader: 1, index: 0 }.into())).await.expect("truncated");

    let journals = || {
        let paths = fs::read_dir(replica_directory.raft_directory())
            .expect("listed")
            .map(|it| it.expect("listed").path());
        paths.filter(|path| path.to_string_lossy().contains("dropped-")).collect::<Vec<_>>()
    };
    let kept = salvage_events(&journals()[0], 2).expect("read");
    assert_eq!((kept.first(), kept.bytes()), (2, &b"cdef"[..]));
    for (first, remaining) in [(5, 1), (6, 0)] {
        dropped::expire(&replica_directory.raft_directory(), first).expect("expired");
        assert_eq!(journals().len(), remaining);
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_keeps_events_that_only_a_former_log_has() {
    let node = TestNode::start();
    let replica_directory = node.replica_directory("stream");
    write_former_log(&replica_directory);
    replica_directory.open(Repair::ReplaceStream(0), &mut drop).expect("restarted").close(|| ());
    let [aside] = &moved_aside(&replica_directory.directory)[..] else {
        panic!("the replica isn't moved aside")
    };
    assert!(aside.join("raft").join(log_name(0)).exists());
}

#[tokio::test(start_paused = true)]
async fn only_damage_makes_a_former_log_count_as_lost() {
    let node = TestNode::start();
    let replica_directory = node.replica_directory("stream");
    let log = write_former_log(&replica_directory);
    let files: Vec<_> = fs::read_dir(&log).expect("listed").map(|it| it.expect("listed").path()).collect();
    let salvaged_end = || {
        let store = open(&replica_directory);
        let end = store.salvaged_end.map(|it| it.next);
        store.close(|| ());
        end
    };

    let hidden = node.directory.path().join("hidden");
    fs::rename(&log, &hidden).expect("moved");
    obstruct(&log);
    assert!(
        replica_directory.open(Repair::Forget("a test says so"), &mut drop).is_err(),
        "the directory doesn't open"
    );
    assert_eq!(replica_directory.list_logs().expect("listed").len(), 2, "a failed attempt creates no log");

    fs::remove_file(&log).expect("removed");
    fs::create_dir(&log).expect("created");
    for file in &files {
        obstruct(file);
    }
    assert!(replica_directory.open(Repair::Nothing, &mut drop).is_err(), "the files don't open");

    fs::remove_dir_all(&log).expect("removed");
    fs::rename(&hidden, &log).expect("moved");
    assert_eq!(salvaged_end(), Some(2));

    for file in &files {
        fs::write(file, b"damaged").expect("written");
    }
    assert_eq!(salvaged_end(), None);

    fs::remove_dir_all(&log).expect("removed");
    fs::write(&log, b"no directory").expect("written");
    assert_eq!(salvaged_end(), None);
}

#[tokio::test(start_paused = true)]
async fn no_history_begins_without_the_events_that_the_opening_has_found() {
    let node = TestNode::start();
    let replica_directory = Arc::new(node.replica_directory("stream"));
    let log = write_former_log(&replica_directory);
    let store = open(&replica_directory);
    fs::remove_dir_all(&log).expect("removed");
    let history = HistoryId::begin(1, 1);
    store.seed(&replica_directory, history, 1, "a").await.expect_err("events are missing");
    assert_eq!(store.machine.log.state().history, None);
    store.close(|| ());

    // A lasting loss doesn't block the next attempt.
    let store = open(&replica_directory);
    store.seed(&replica_directory, history, 1, "a").await.expect("begun");
    store.close(|| ());
}

#[tokio::test(start_paused = true)]
async fn a_file_that_cannot_be_examined_does_not_count_as_missing() {
    let node = TestNode::start();
    let replica_directory = node.replica_directory("stream");
    open_once(&replica_directory);

    let next = replica_directory.raft_directory().join("next");
    obstruct(&next);
    assert!(
        replica_directory.open(Repair::Nothing, &mut drop).is_err(),
        "a prepared replica may have the log"
    );
    fs::remove_file(&next).expect("removed");

    obstruct(&replica_directory.catch_up_mark_path());
    replica_directory.is_mid_catch_up().expect_err("a catch-up may have begun");

    let journal = replica_directory.directory.join("journal");
    let damage = Error::Journal(JournalError::NoJournal { path: journal.clone() }).damage().expect("damage");
    fs::remove_dir_all(&journal).expect("removed");
    let search = || find_gap(&journal, &damage).expect_err("it has no gap").kind();
    assert_eq!(search(), std::io::ErrorKind::InvalidData, "nothing is left");
    obstruct(&journal);
    assert_ne!(search(), std::io::ErrorKind::InvalidData, "the journal may have events");
}

#[tokio::test(start_paused = true)]
async fn a_scrub_finds_damage_in_a_log_that_is_being_written() {
    let harms: [fn(&Path) -> std::io::Result<()>; 4] = [
        |segment| fs::remove_file(segment),
        |segment| fs::remove_dir_all(segment.parent().expect("the log")),
        |segment| fs::write(segment, &fs::read(segment)?[..4096]),
        |segment| fs::write(segment, vec![0; fs::read(segment)?.len()]),
    ];
    let node = TestNode::start();
    for (number, harm) in harms.into_iter().enumerate() {
        let replica_directory = node.replica_directory(&number.to_string());
        let store = open(&replica_directory);
        let end = store.machine.log.wal().write(&[Record::Truncate(None)]).expect("written");
        let log = replica_directory.log_directory(store.replica);
        assert_eq!(find_damage(&log, end).expect("read"), None, "an intact log needn't be suspended");
        assert!(!replica_directory.scrub(&store.machine, &mut drop).expect("checked"));

        harm(&log.join("00000000000000000001.segment")).expect("damaged");
        let mut lines = Vec::new();
        assert!(
            replica_directory.scrub(&store.machine, &mut |line| lines.push(line)).expect("checked"),
            "harm {number}"
        );
        assert!(lines.concat().contains(&log_name(store.replica)), "{lines:?}");

        let machine = store.machine.clone();
        store.close(|| ());
        assert!(
            replica_directory.scrub(&machine, &mut drop).is_err(),
            "a closed replica doesn't count as checked"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_scrub_removes_a_damaged_spare_segment_and_the_replica_keeps_its_vote() {
    let node = TestNode::start();
    let replica_directory = node.replica_directory("stream");
    let store = open(&replica_directory);
    let replica = store.replica;
    let write = || store.machine.log.wal().write(&[Record::Truncate(None)]).expect("written");
    let end = write();
    store.machine.log.wal().suspend().expect("suspended");
    let spare = replica_directory.log_directory(replica).join("00000000000000000002.segment");
    fs::write(&spare, [7; 8192]).expect("damaged");

    let mut lines = Vec::new();
    assert!(!replica_directory.scrub(&store.machine, &mut |line| lines.push(line)).expect("checked"));
    assert!(lines.concat().contains("02.segment was damaged"), "{lines:?}");
    assert_eq!(write(), end + 1);
    store.close(|| ());
    assert_eq!(open_once(&replica_directory), replica);
}
