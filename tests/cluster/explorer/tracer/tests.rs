//! Tests of the parts that need no root. The kept scenarios test the tracing itself.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use super::durability::Durability;
use super::tasks::{self, now, sleep, timeout};

/// Makes changes as a traced program would. The directory must outlive the links in its attic.
struct Files {
    durability: Durability,
    root: PathBuf,
    _directory: tempfile::TempDir,
}

impl Files {
    fn inode(&self, name: &str) -> u64 {
        fs::metadata(self.root.join(name)).expect("it exists").ino()
    }

    fn change_names<T>(&mut self, names: &[&str], change: impl FnOnce(&[PathBuf]) -> std::io::Result<T>) {
        let paths: Vec<_> = names.iter().map(|name| self.root.join(name)).collect();
        change(&paths).expect("changed");
        let parents: Vec<_> = paths.iter().filter_map(|path| path.parent().map(Path::to_owned)).collect();
        self.durability.after_renaming(&parents).expect("recorded");
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) {
        if !self.root.join(name).exists() {
            self.change_names(&[name], |paths| File::create(&paths[0]));
        }
        self.durability.before_write(self.inode(name), offset..offset + bytes.len() as u64).expect("saved");
        self.open(name).write_all_at(bytes, offset).expect("written");
    }

    fn open(&self, name: &str) -> File {
        File::options().write(true).open(self.root.join(name)).expect("it exists")
    }

    fn sync(&mut self, name: &str) {
        self.durability.sync(self.inode(name));
    }

    fn flush(&mut self) {
        self.durability.flush().expect("flushed");
    }

    fn read(&self, name: &str) -> Option<Vec<u8>> {
        fs::read(self.root.join(name)).ok()
    }
}

/// Returns all that `look` sees after a power failure, with many seeds.
fn outcomes<T: Ord>(change: impl Fn(&mut Files), look: impl Fn(&Files) -> T) -> BTreeSet<T> {
    let outcome = |seed| {
        fastrand::seed(seed);
        let directory = tempfile::tempdir().expect("a directory");
        let root = directory.path().join("disk");
        let durability = Durability::new(root.clone(), directory.path().join("attic")).expect("created");
        let mut files = Files { durability, root, _directory: directory };
        change(&mut files);
        files.durability.lose_power().expect("rearranged");
        look(&files)
    };
    (0..200).map(outcome).collect()
}

#[test]
fn a_synced_file_survives_only_with_a_synced_name() {
    let create = |files: &mut Files| {
        files.write("a", 0, b"kept");
        files.sync("a");
    };
    let kept = Some(b"kept".to_vec());
    assert_eq!(outcomes(create, |files| files.read("a")), [None, kept.clone()].into());
    let create_durably = |files: &mut Files| {
        create(files);
        files.sync("");
    };
    assert_eq!(outcomes(create_durably, |files| files.read("a")), [kept].into());
}

#[test]
fn each_unsynced_sector_is_old_or_new() {
    let overwrite = |files: &mut Files| {
        files.write("a", 0, &[1; 1_024]);
        files.flush();
        files.write("a", 0, &[2; 1_024]);
    };
    let sectors = |files: &Files| {
        let bytes = files.read("a").expect("it exists");
        assert!(bytes.chunks(512).all(|sector| sector.iter().all(|byte| *byte == sector[0])));
        [bytes[0], bytes[512]]
    };
    assert_eq!(outcomes(overwrite, sectors), [[1, 1], [1, 2], [2, 1], [2, 2]].into());
}

#[test]
fn an_unsynced_append_never_damages_what_was_synced() {
    let append = |files: &mut Files| {
        files.write("a", 0, b"old");
        files.flush();
        files.write("a", 3, b"new");
    };
    let expected = [&b"old"[..], b"old\0\0\0", b"oldnew"].map(|bytes| Some(bytes.to_vec()));
    assert_eq!(outcomes(append, |files| files.read("a")), expected.into());
}

#[test]
fn a_lost_truncation_brings_all_bytes_back() {
    let truncate = |files: &mut Files| {
        files.write("a", 0, &[1; 2_000]);
        files.flush();
        files.durability.before_write(files.inode("a"), 700..u64::MAX).expect("saved");
        files.open("a").set_len(700).expect("truncated");
    };
    assert_eq!(
        outcomes(truncate, |files| files.read("a")),
        [Some(vec![1; 700]), Some(vec![1; 2_000])].into()
    );
}

#[test]
fn a_rename_between_directories_is_atomic() {
    let rename = |files: &mut Files| {
        files.change_names(&["from"], |paths| fs::create_dir(&paths[0]));
        files.write("from/a", 0, b"moved");
        files.flush();
        files.change_names(&["from/a", "b"], |paths| fs::rename(&paths[0], &paths[1]));
    };
    let places = |files: &Files| ["from/a", "b"].map(|name| files.read(name).is_some());
    assert_eq!(outcomes(rename, places), [[true, false], [false, true]].into());
    let sync_source = |files: &mut Files| {
        rename(files);
        files.sync("from");
    };
    assert_eq!(outcomes(sync_source, places), [[false, true]].into());
}

#[test]
fn a_directory_whose_removal_is_lost_has_its_files_again() {
    let remove = |files: &mut Files| {
        files.change_names(&["old"], |paths| fs::create_dir(&paths[0]));
        files.write("old/a", 0, b"back");
        files.flush();
        files.change_names(&["old/a"], |paths| fs::remove_file(&paths[0]));
        files.change_names(&["old"], |paths| fs::remove_dir(&paths[0]));
    };
    assert_eq!(outcomes(remove, |files| files.read("old/a")), [None, Some(b"back".to_vec())].into());
}

#[test]
fn time_jumps_when_all_tasks_wait() {
    let year = Duration::from_secs(365 * 86_400);
    let results =
        tasks::run(async move { [timeout(year, sleep(2 * year)).await, timeout(year, sleep(year)).await] });
    assert_eq!(results, [None, Some(())]);
    assert_eq!(now(), 2 * year);
}

#[test]
fn the_seed_chooses_the_order_of_tasks() {
    let order = |seed| {
        fastrand::seed(seed);
        let order = Rc::new(RefCell::new(Vec::new()));
        for number in 0..10 {
            let order = Rc::clone(&order);
            tasks::spawn(async move { order.borrow_mut().push(number) });
        }
        tasks::run(sleep(Duration::from_secs(1)));
        order.take()
    };
    assert_eq!(order(1), order(1));
    assert_ne!(order(1), order(2));
}
