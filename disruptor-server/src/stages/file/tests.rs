//! Two leaders of one pipeline, whose `file` stages share a directory.

use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::Stream;
use tempfile::TempDir;

use super::*;
use crate::stages::lease::fake::lasting_lease;

/// A stream with one event, and a directory to archive it in.
struct Archive {
    stream: Stream,
    scratch: TempDir,
}

impl Archive {
    fn new() -> Self {
        let scratch = tempfile::tempdir().expect("a directory");
        let stream = Stream::open(scratch.path().join("stream")).expect("opened");
        stream.publisher().publish("1").expect("published").wait().expect("committed");
        Self { stream, scratch }
    }

    fn directory(&self) -> PathBuf {
        self.scratch.path().join("archive")
    }

    /// Opens a stage, and gives it the event, which `finish` then writes.
    fn begin_batch(&self, leads: &Arc<Mutex<bool>>) -> io::Result<Files> {
        let location = Location {
            directory: self.directory(),
            ledger: self.directory().join(".orders.archive.ledger"),
            local_ledger: self.scratch.path().join("archive.ledger"),
            pipeline_directory: self.scratch.path().join("stream"),
            owner: "orders.archive".to_owned(),
            is_directory_private: false,
            has_handled_events: false,
        };
        let stage = serde_json::from_str("{}").expect("all options have defaults");
        // The lease outlasts the test, so only the replica knows that it has ended early.
        let lease = lasting_lease(leads, Duration::from_secs(3_600));
        let mut files = Files::open(location, lease, &stage, &mut self.stream.consumer(Start::Live))?;
        let mut consumer = self.stream.consumer(Start::First);
        let event = consumer.next().expect("readable").expect("an event");
        files.take(&event).expect("taken");
        Ok(files)
    }

    fn count_lines(&self) -> usize {
        let paths = fs::read_dir(self.directory()).expect("listed").map(|it| it.expect("listed").path());
        let outputs = paths.filter(|path| path.extension().is_some_and(|it| it == "ndjson"));
        outputs.map(|path| fs::read_to_string(path).expect("readable").lines().count()).sum()
    }
}

fn leading() -> Arc<Mutex<bool>> {
    Arc::new(Mutex::new(true))
}

#[test]
fn a_leader_that_is_replaced_before_it_locks_changes_nothing() {
    let archive = Archive::new();
    let leads = leading();
    let mut former = archive.begin_batch(&leads).expect("opened");
    *lock(&leads) = false;
    archive.begin_batch(&leading()).expect("opened").finish().expect("written");

    assert!(former.finish().is_err_and(|failure| failure.reason().contains("no majority")));
    assert!(archive.begin_batch(&leads).is_err());
    assert_eq!(archive.count_lines(), 1);
}

#[test]
fn a_new_leader_waits_for_a_write_that_has_begun() {
    let archive = Archive::new();
    let mut former = archive.begin_batch(&leading()).expect("opened");
    let held = former.fence.lock().expect("locked").expect("the directory may be shared");
    assert!(archive.begin_batch(&leading()).is_err_and(|error| error.to_string().contains("former leader")));

    let first = Stamp::of_line(&former.buffer).expect("a line");
    former.append_buffer(first).expect("written");
    drop(held);
    archive.begin_batch(&leading()).expect("opened").finish().expect("skipped");
    assert_eq!(archive.count_lines(), 1);
}

#[test]
fn after_a_failed_sync_only_the_leader_removes_its_lines() {
    for (is_still_leader, lines_left) in [(true, 0), (false, 1)] {
        let archive = Archive::new();
        let leads = leading();
        let mut files = archive.begin_batch(&leads).expect("opened");
        files.finish().expect("written");
        *lock(&leads) = is_still_leader;
        files.undo_failed_sync();
        assert_eq!(archive.count_lines(), lines_left);
    }
}

#[test]
fn removing_the_lock_file_breaks_a_lost_servers_lock() {
    let archive = Archive::new();
    let mut lost = archive.begin_batch(&leading()).expect("opened");
    let _held = lost.fence.lock().expect("locked");
    fs::remove_file(archive.directory().join(".orders.archive.lock")).expect("removed");
    archive.begin_batch(&leading()).expect("opened").finish().expect("written");
    assert_eq!(archive.count_lines(), 1);
}
