//! Tests with a real file system that runs out of space.

mod common;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use common::large::{ENOSPC, append, options, read};
use disruptor_journal::Error;

/// A small file system in memory.
struct SmallFileSystem(PathBuf);

impl SmallFileSystem {
    fn mount(at: &Path, bytes: u64) -> Option<Self> {
        fs::create_dir(at).expect("a directory");
        let options = format!("size={bytes}");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(at).output();
        mounted.is_ok_and(|output| output.status.success()).then(|| Self(at.to_owned()))
    }

    /// Changes the size of the file system.
    fn resize(&self, bytes: u64) {
        let options = format!("remount,size={bytes}");
        let status = Command::new("mount").args(["-o", &options]).arg(&self.0).status();
        assert!(status.expect("it was there before").success());
    }
}

impl Drop for SmallFileSystem {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// The kernel itself reports the errors here, not a simulation.
#[test]
fn a_full_file_system_loses_no_durable_event() {
    let scratch = common::scratch();
    let Some(disk) = SmallFileSystem::mount(&scratch.path().join("disk"), 24 << 20) else {
        testkit::skip("a small tmpfs cannot be mounted here, which takes root");
        return;
    };
    let directory = disk.0.join("day");
    // The disk has space for the smaller segments, plus half of a full-size segment.
    let mut journal = options().open(&directory).expect("it has room");
    let error = append(&mut journal, 1_000).expect_err("it is full");
    let acknowledged = journal.durable();
    assert!(matches!(&error, Error::Io { source, .. } if source.raw_os_error() == Some(ENOSPC)), "{error}");
    assert!((240..250).contains(&acknowledged), "{acknowledged}");
    assert!(matches!(journal.append(b"more", true), Err(Error::Failed(_))));
    drop(journal);
    assert_eq!(read(&directory), acknowledged, "what was durable can be read");
    // On a full disk, the journal can still be opened for reading. Opening it for writing needs free space.
    // After the disk is enlarged, writing continues.
    drop(options().open(&directory).map_err(|error| assert!(matches!(error, Error::Io { .. }), "{error}")));
    disk.resize(80 << 20);
    let mut journal = options().open(&directory).expect("opened");
    assert_eq!(journal.next_sequence(), acknowledged);
    append(&mut journal, 400).expect("there is room");
    journal.close().expect("closed");
    assert_eq!(read(&directory), 400);

    // Run out of space again, this time on a smaller file system.
    let tight = SmallFileSystem::mount(&scratch.path().join("tight"), 10 << 20).expect("as before");
    let directory = tight.0.join("day");
    let mut journal = options().open(&directory).expect("it has room");
    append(&mut journal, 1_000).expect_err("it is full");
    let acknowledged = journal.durable();
    assert!((75..105).contains(&acknowledged), "{acknowledged}");
    drop(journal);
    assert_eq!(read(&directory), acknowledged);
    tight.resize(80 << 20);
    let mut journal = options().open(&directory).expect("opened");
    append(&mut journal, 400).expect("there is room");
    drop(journal);
    assert_eq!(read(&directory), 400);
}
