//! The files of a backup directory.
//!
//! A backup exists once its manifest exists, and the manifest is written last. Until then, a backup only
//! creates files, and appends to files beyond the lengths in the newest manifest. An interrupted backup
//! therefore can't damage an earlier backup.

use std::collections::{HashMap, HashSet};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::manifest::{BackedUpPipeline, Chunk, FileId, Manifest, list_names};
use crate::error::{Error, Result};

/// The version of the directory's layout and of its manifests.
const FORMAT: u32 = 1;

const MANIFESTS: &str = "backups";
const DATA: &str = "data";

/// A running backup holds an exclusive lock on this file. The file also marks the directory as a backup
/// directory.
const LOCK: &str = "disruptor-backup.lock";

/// Backups contain events and secrets, so only the owner may read them.
const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

#[derive(Serialize, Deserialize)]
struct ManifestFile<'a> {
    format: u32,
    /// The CRC-32C of the text of `backup`.
    checksum: u32,
    #[serde(borrow)]
    backup: &'a RawValue,
}

/// A directory with backups.
#[derive(Debug)]
pub(super) struct Directory {
    pub(super) path: PathBuf,
    lock: File,
}

pub(super) fn failed<'a>(action: &'static str, path: &'a Path) -> impl Fn(io::Error) -> Error + 'a {
    move |error| Error::Backup {
        help: match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => {
                "free some space on that disk, or choose another directory; earlier backups are intact"
            }
            _ => "check the path, its permissions and its disk",
        },
        text: format!("cannot {action} {}: {error}", path.display()),
    }
}

fn sync_directory(path: &Path) -> Result {
    File::open(path).and_then(|directory| directory.sync_all()).map_err(failed("sync", path))
}

fn names(directory: &Path) -> Result<Vec<String>> {
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
    fs::read_dir(directory).and_then(|entries| entries.map(name).collect()).map_err(failed("list", directory))
}

impl Directory {
    /// Opens a directory for reading. No backup is removed from it until the result is dropped.
    pub(super) fn read(path: &Path) -> Result<Self> {
        let lock = File::open(path).map_err(failed("open", path))?;
        // Some network file systems can't lock a directory. If a file is then removed, the reader fails.
        let _ = lock.lock_shared();
        Ok(Self { path: path.to_owned(), lock })
    }

    /// Opens or creates a directory for writing, and locks it against other writers.
    pub(super) fn write(path: &Path) -> Result<Self> {
        let create = |path: &Path| {
            DirBuilder::new()
                .recursive(true)
                .mode(DIRECTORY_MODE)
                .create(path)
                .map_err(failed("create", path))
        };
        create(path)?;
        let (names, lock_path) = (names(path)?, path.join(LOCK));
        if !names.iter().any(|name| name == LOCK)
            && let Some(other) = names.iter().find(|name| !name.starts_with('.') && *name != "lost+found")
        {
            let text = format!("{} isn't a backup directory: it contains `{other}`", path.display());
            return Err(Error::Backup { text, help: "choose a new or empty directory" });
        }
        let lock = File::options().create(true).append(true).mode(FILE_MODE).open(&lock_path);
        let lock = lock.map_err(failed("create", &lock_path))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => Error::Backup {
                text: format!("another backup is writing to {}", path.display()),
                help: "wait until that backup has finished",
            },
            TryLockError::Error(error) => failed("lock", &lock_path)(error),
        })?;
        [MANIFESTS, DATA].into_iter().try_for_each(|name| create(&path.join(name)))?;
        sync_directory(path)?;
        // The user may lack the permission to read the parent directory.
        let _ = sync_directory(&path.join(".."));
        Ok(Self { path: path.to_owned(), lock })
    }

    /// Returns the numbers of all backups, in ascending order.
    pub(super) fn numbers(&self) -> Result<Vec<u64>> {
        let manifests = self.path.join(MANIFESTS);
        let names = if matches!(manifests.try_exists(), Ok(false)) { Vec::new() } else { names(&manifests)? };
        let mut numbers: Vec<_> =
            names.iter().filter_map(|it| it.strip_suffix(".json")?.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    fn manifest_path(&self, number: u64) -> PathBuf {
        self.path.join(MANIFESTS).join(format!("{number:06}.json"))
    }

    pub(super) fn file_path(&self, (backup, counter): FileId) -> PathBuf {
        self.path.join(DATA).join(format!("{backup:06}-{counter:06}"))
    }

    pub(super) fn manifest(&self, number: u64) -> Result<Manifest> {
        let path = self.manifest_path(number);
        let text = fs::read(&path).map_err(failed("read", &path))?;
        let damaged = || Error::Backup {
            text: format!("{} is damaged", path.display()),
            help: "use an earlier backup; to take new backups in this directory, remove the damaged file",
        };
        let file: ManifestFile<'_> = serde_json::from_slice(&text).map_err(|_| damaged())?;
        if file.format != FORMAT {
            let text =
                format!("{} has format {}, which this version can't read", path.display(), file.format);
            return Err(Error::Backup { text, help: "use the version of `disruptor` that took the backup" });
        }
        let is_intact = crc32c::crc32c(file.backup.get().as_bytes()) == file.checksum;
        let manifest = serde_json::from_str::<Manifest>(file.backup.get()).ok();
        manifest.filter(|it| is_intact && it.number == number).ok_or_else(damaged)
    }

    /// Completes a backup. The caller has synced the contents of its files.
    pub(super) fn commit(&self, manifest: &Manifest) -> Result {
        sync_directory(&self.path.join(DATA))?;
        let backup = serde_json::value::to_raw_value(manifest).expect("it is plain data");
        let file = ManifestFile {
            format: FORMAT,
            checksum: crc32c::crc32c(backup.get().as_bytes()),
            backup: &backup,
        };
        let (unfinished, path) =
            (self.path.join(MANIFESTS).join("unfinished"), self.manifest_path(manifest.number));
        write_file(&unfinished, &serde_json::to_vec(&file).expect("it is plain data"))?;
        fs::rename(&unfinished, &path).map_err(failed("create", &path))?;
        sync_directory(&self.path.join(MANIFESTS))
    }

    /// Writes and syncs a new file.
    pub(super) fn store(&self, file: FileId, bytes: &[u8]) -> Result<Chunk> {
        write_file(&self.file_path(file), bytes)?;
        Ok(Chunk { file, bytes: bytes.len() as u64, checksum: crc32c::crc32c(bytes), first: 0 })
    }

    /// Opens a chunk's file for appending. Discards the bytes that an interrupted backup has appended.
    pub(super) fn append_to(&self, chunk: &Chunk) -> Result<File> {
        let path = self.file_path(chunk.file);
        let file = File::options().create(chunk.bytes == 0).append(true).mode(FILE_MODE).open(&path);
        file.and_then(|file| file.set_len(chunk.bytes).map(|()| file)).map_err(failed("write", &path))
    }

    /// Returns the length of a file, or 0 if the file is missing.
    pub(super) fn length(&self, file: FileId) -> u64 {
        fs::metadata(self.file_path(file)).map_or(0, |found| found.len())
    }

    /// Frees the space that an interrupted or failed backup has used. `newest` is the newest manifest.
    pub(super) fn roll_back_to(&self, newest: &Manifest) -> Result {
        let tracks = newest.pipelines.iter().flat_map(|it| [&it.events, &it.dead_letters]);
        for last in
            tracks.filter_map(|track| track.chunks.last()).filter(|it| self.length(it.file) > it.bytes)
        {
            self.append_to(last)?;
        }
        let used: HashSet<_> = files_of(newest).collect();
        self.remove_files(&|file| file.0 >= newest.number && !used.contains(&file))
    }

    /// Removes all but the newest backups. Unless `removes_deleted` is set, this keeps every backup that has
    /// the last copy of a pipeline, or of anything that a pipeline has lost. Returns a warning
    /// for each old backup that is kept.
    pub(super) fn keep_newest(&self, count: usize, removes_deleted: bool) -> Result<Vec<String>> {
        let readers = File::open(&self.path).map_err(failed("open", &self.path))?;
        if matches!(readers.try_lock(), Err(TryLockError::WouldBlock)) {
            return Ok(vec!["old backups weren't removed, because a backup is being read".to_owned()]);
        }
        let _readers = Self { path: self.path.clone(), lock: readers };
        let (mut used, mut copied) = (HashSet::new(), HashMap::<_, Vec<BackedUpPipeline>>::new());
        let (mut old, mut warnings) = (Vec::new(), Vec::new());
        for (age, number) in self.numbers()?.into_iter().rev().enumerate() {
            let is_old = age >= count;
            let manifest =
                if is_old && removes_deleted { Manifest::default() } else { self.manifest(number)? };
            let is_superseded = |own: &BackedUpPipeline| {
                copied.get(&own.identity()).is_some_and(|later| later.iter().any(|it| it.supersedes(own)))
            };
            let last: Vec<_> = manifest.pipelines.iter().filter(|it| !is_superseded(it)).collect();
            if is_old && last.is_empty() {
                old.push(self.manifest_path(number));
                continue;
            }
            if is_old {
                let names = list_names(&last);
                warnings.push(format!(
                    "backup {number} is kept, because it has the last copy of data of {names}; to remove the \
                     backups of deleted, replaced and truncated pipelines, add `--remove-deleted`"
                ));
            }
            last.into_iter().for_each(|it| copied.entry(it.identity()).or_default().push(it.clone()));
            used.extend(files_of(&manifest));
        }
        old.iter().try_for_each(|path| fs::remove_file(path).map_err(failed("remove", path)))?;
        sync_directory(&self.path.join(MANIFESTS))?;
        self.remove_files(&|file| !used.contains(&file)).map(|()| warnings)
    }

    fn remove_files(&self, is_unused: &dyn Fn(FileId) -> bool) -> Result {
        for name in names(&self.path.join(DATA))? {
            let id = name
                .split_once('-')
                .and_then(|(backup, counter)| backup.parse().ok().zip(counter.parse().ok()));
            if id.is_some_and(is_unused) {
                let path = self.path.join(DATA).join(name);
                fs::remove_file(&path).map_err(failed("remove", &path))?;
            }
        }
        Ok(())
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Closing the file isn't enough while a forked child has a copy of the descriptor.
        let _ = self.lock.unlock();
    }
}

fn files_of(manifest: &Manifest) -> impl Iterator<Item = FileId> {
    manifest.pipelines.iter().flat_map(|pipeline| pipeline.chunks().map(|chunk| chunk.file))
}

fn write_file(path: &Path, bytes: &[u8]) -> Result {
    let file = File::options().write(true).create(true).truncate(true).mode(FILE_MODE).open(path);
    file.and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_data()))
        .map_err(failed("write", path))
}
