//! Undoes every change that no completed sync has made durable.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::log::{KEPT, LOG, Record};
use crate::Error;
use crate::random::Random;

/// The number of bytes that a disk writes or loses as a unit.
const BLOCK: u64 = 4096;

/// How many of the unsynced changes to undo.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Forget {
    /// Everything.
    All,
    /// A random subset, determined by the seed. It may include any blocks of any file, and the most recent
    /// directory changes.
    Some(u64),
}

/// A write that no sync has made durable.
struct Write<'a> {
    before: u64,
    offset: u64,
    length: u64,
    old: &'a [u8],
}

/// Undoes every change that a killed program never synced. `report` contains the program's log, and
/// `directory` contains its files. Syncs of files whose path contains `ignored` are treated as if they hadn't
/// happened.
pub(crate) fn forget(
    report: &Path,
    directory: &Path,
    how: Forget,
    ignored: Option<&str>,
) -> Result<(), Error> {
    let path = report.join(LOG);
    let log = match fs::read(&path) {
        // The program hasn't touched the disk.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        log => log.map_err(Error::io("read", &path))?,
    };
    let mut rest = &log[..];
    let records: Vec<Record<'_>> = std::iter::from_fn(|| Record::decode(&mut rest)).collect();
    let mut random = match how {
        Forget::All => None,
        Forget::Some(seed) => Some(Random::new(seed)),
    };
    // Undo the writes before the directory changes. This includes writes to removed files, which are still
    // available in the `KEPT` directory.
    let files = files(&[directory, &report.join(KEPT)])?;
    let is_ignored = |node: &u64| {
        let path = files.get(node).map(|path| path.to_string_lossy());
        ignored.zip(path).is_some_and(|(ignored, path)| path.contains(ignored))
    };
    let covered = covered(&records, is_ignored);
    let mut writes: BTreeMap<u64, Vec<Write<'_>>> = BTreeMap::new();
    for (record, covered) in records.iter().zip(&covered) {
        if let Record::Write { node, before, offset, length, old } = *record
            && !covered
        {
            writes.entry(node).or_default().push(Write { before, offset, length, old });
        }
    }
    for (node, writes) in writes {
        if let Some(path) = files.get(&node) {
            undo_writes(path, &writes, random.as_mut()).map_err(Error::io("restore", path))?;
        }
    }
    let changes: Vec<&Record<'_>> = records
        .iter()
        .zip(&covered)
        .filter(|(record, covered)| {
            !**covered
                && matches!(record, Record::Create { .. } | Record::Rename { .. } | Record::Remove { .. })
        })
        .map(|(record, _)| record)
        .collect();
    // File systems log directory changes in order, so only the most recent changes can be lost.
    let lost = random.as_mut().map_or(changes.len(), |random| random.below(changes.len() + 1));
    for change in changes.iter().rev().take(lost) {
        undo_change(report, change)?;
    }
    Ok(())
}

/// Returns, for each record, whether a completed sync has made its change durable.
fn covered(records: &[Record<'_>], is_ignored: impl Fn(&u64) -> bool) -> Vec<bool> {
    // For each change, the position of the `Done` record that marks it as complete.
    let mut done = vec![u64::MAX; records.len()];
    for (now, record) in records.iter().enumerate() {
        if let Record::Done { step } = record {
            done[*step as usize] = now as u64;
        }
    }
    // For each file and directory, the log position at which its last completed sync began.
    let (mut files, mut directories) = (HashMap::new(), HashMap::new());
    for record in records {
        match record {
            Record::Sync { node, begun } if !is_ignored(node) => _ = files.insert(*node, *begun),
            Record::SyncDirectory { path, begun } => _ = directories.insert(*path, *begun),
            _ => {}
        }
    }
    let entry_is_synced = |path: &Path, done: u64| {
        let directory = path.parent().expect("a file is in a directory");
        directories.get(directory).is_some_and(|begun| done < *begun)
    };
    let is_covered = |(record, done): (&Record<'_>, u64)| match record {
        Record::Write { node, .. } => files.get(node).is_some_and(|begun| done < *begun),
        Record::Create { path } | Record::Remove { path, .. } => entry_is_synced(path, done),
        Record::Rename { from, to, .. } => entry_is_synced(from, done) && entry_is_synced(to, done),
        _ => true,
    };
    records.iter().zip(done).map(is_covered).collect()
}

/// Returns the files in these directories by their inode numbers.
fn files(directories: &[&Path]) -> Result<HashMap<u64, PathBuf>, Error> {
    let mut found = HashMap::new();
    let mut open: Vec<PathBuf> = directories.iter().map(|path| path.to_path_buf()).collect();
    while let Some(directory) = open.pop() {
        for entry in fs::read_dir(&directory).map_err(Error::io("list", &directory))? {
            let path = entry.map_err(Error::io("list", &directory))?.path();
            let metadata = path.symlink_metadata().map_err(Error::io("look at", &path))?;
            if metadata.is_dir() {
                open.push(path);
            } else {
                found.insert(metadata.ino(), path);
            }
        }
    }
    Ok(found)
}

/// Restores a file to its state before some or all of these writes.
fn undo_writes(path: &Path, writes: &[Write<'_>], mut random: Option<&mut Random>) -> io::Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let now = file.metadata()?.len();
    let blocks =
        writes.iter().flat_map(|write| write.offset / BLOCK..(write.offset + write.length).div_ceil(BLOCK));
    for block in BTreeSet::from_iter(blocks) {
        let block = block * BLOCK..(block + 1) * BLOCK;
        let touching: Vec<&Write<'_>> =
            writes.iter().filter(|write| !overlap(&block, write).is_empty()).collect();
        // Choose how many of the writes to this block have reached the disk. The later ones are undone.
        let reached = random.as_mut().map_or(0, |random| random.below(touching.len() + 1));
        for write in touching[reached..].iter().rev() {
            let bytes = overlap(&block, write);
            let mut old = write.old.get((bytes.start - write.offset) as usize..).unwrap_or_default().to_vec();
            // Bytes after the old end of the file become zeroes.
            old.resize((bytes.end - bytes.start) as usize, 0);
            file.write_all_at(&old, bytes.start)?;
        }
    }
    let reached = random.map_or(0, |random| random.below(writes.len() + 1));
    file.set_len(writes.get(reached).map_or(now, |write| write.before))
}

/// Returns the bytes of a block that a write has changed.
fn overlap(block: &Range<u64>, write: &Write<'_>) -> Range<u64> {
    let start = block.start.max(write.offset);
    start..block.end.min(write.offset + write.length).max(start)
}

/// Undoes a directory change. If the change was logged but never made, there is nothing to do.
fn undo_change(report: &Path, change: &Record<'_>) -> Result<(), Error> {
    let kept = |number: &u64| report.join(KEPT).join(number.to_string());
    let (path, undone) = match change {
        Record::Create { path } if path.is_dir() => (path, fs::remove_dir_all(path)),
        Record::Create { path } => (path, fs::remove_file(path)),
        Record::Remove { path, kept: number } => (path, fs::rename(kept(number), path)),
        Record::Rename { from, to, kept: number } => {
            // If the old name still exists, the rename was never made.
            let undone = if from.exists() { Ok(()) } else { fs::rename(to, from) };
            let back = if *number == 0 { Ok(()) } else { fs::rename(kept(number), to) };
            (from, undone.and(back))
        }
        _ => return Ok(()),
    };
    match undone {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        undone => undone.map_err(Error::io("restore", path)),
    }
}
