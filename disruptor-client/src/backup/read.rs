//! Opens and verifies a backup.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;
use std::time::SystemTime;

use disruptor_api::backup::{Kind, Record};

use super::directory::Directory;
use super::manifest::{BackedUpPipeline, Chunk, Manifest, time};
use super::order;
use crate::error::{Error, Result};

/// A complete backup. While this value exists, no backup is removed from its directory.
#[derive(Debug)]
pub struct Backup {
    directory: Directory,
    manifest: Manifest,
}

impl Backup {
    /// Returns the numbers of the backups in a directory, oldest first.
    ///
    /// # Errors
    /// Returns [`Error::Backup`] if the directory can't be read.
    pub fn list(directory: impl AsRef<Path>) -> Result<Vec<u64>> {
        Directory::read(directory.as_ref())?.numbers()
    }

    /// Opens the newest backup in a directory.
    ///
    /// # Errors
    /// Returns [`Error::Backup`] if the directory has no backup, or if the backup's manifest is damaged.
    pub fn open(directory: impl AsRef<Path>) -> Result<Self> {
        Self::find(directory.as_ref(), None)
    }

    /// Opens the backup with this number.
    ///
    /// # Errors
    /// Fails like [`open`](Self::open).
    pub fn open_number(directory: impl AsRef<Path>, number: u64) -> Result<Self> {
        Self::find(directory.as_ref(), Some(number))
    }

    fn find(path: &Path, wanted: Option<u64>) -> Result<Self> {
        let directory = Directory::read(path)?;
        match (directory.numbers()?.into_iter().rfind(|it| wanted.is_none_or(|wanted| *it == wanted)), wanted)
        {
            (Some(number), _) => Ok(Self { manifest: directory.manifest(number)?, directory }),
            (None, Some(number)) => Err(Error::Backup {
                text: format!("{} has no backup {number}", path.display()),
                help: "`disruptor backup --list DIRECTORY` lists the backups",
            }),
            (None, None) => Err(Error::Backup {
                text: format!("{} has no complete backup", path.display()),
                help: "name the directory that you passed to `disruptor backup`",
            }),
        }
    }

    /// Returns the backup's number. The first backup in a directory has the number 1.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.manifest.number
    }

    /// Returns when the backup was completed.
    #[must_use]
    pub fn time(&self) -> SystemTime {
        time(self.manifest.time)
    }

    /// Returns the pipelines, sorted by name.
    #[must_use]
    pub fn pipelines(&self) -> &[BackedUpPipeline] {
        &self.manifest.pipelines
    }

    /// Returns the named pipelines, or all pipelines if `names` is empty. A service's log and outputs are
    /// always selected together. The targets of a route come before its source, which is the order for a
    /// restore.
    ///
    /// # Errors
    /// Returns [`Error::Backup`] if the backup has no pipeline with one of the names.
    pub fn select(&self, names: &[String]) -> Result<Vec<&BackedUpPipeline>> {
        let (all, mut services) = (self.pipelines(), Vec::new());
        for name in names {
            let found = all.iter().find(|it| it.name == *name).ok_or_else(|| Error::Backup {
                text: format!("backup {} has no pipeline `{}`", self.number(), name.escape_debug()),
                help: "`disruptor verify DIRECTORY` lists the pipelines; an earlier backup may have this one",
            })?;
            services.extend(&found.service);
        }
        let is_selected = |it: &&BackedUpPipeline| {
            names.is_empty()
                || names.contains(&it.name)
                || it.service.as_ref().is_some_and(|it| services.contains(&it))
        };
        let graph: Vec<_> = all.iter().map(|it| (it.name.as_str(), it.targets.as_slice())).collect();
        Ok(order::connected(&graph)
            .into_iter()
            .flatten()
            .map(|index| &all[index])
            .filter(is_selected)
            .collect())
    }

    /// Returns the records of a pipeline, as a server needs them for a restore.
    pub fn records<'a>(&'a self, pipeline: &'a BackedUpPipeline) -> impl Read + 'a {
        Records { backup: self, chunks: pipeline.chunks().collect::<Vec<_>>().into_iter(), open: None }
    }

    fn open_chunk(&self, chunk: &Chunk) -> io::Result<impl Read + use<>> {
        Ok(BufReader::new(File::open(self.directory.file_path(chunk.file))?.take(chunk.bytes)))
    }

    /// Reads all files of a pipeline. Checks their checksums, checks that no event or dead letter is missing,
    /// and checks that no position or snapshot is ahead of the events.
    ///
    /// # Errors
    /// Returns [`Error::Backup`] with the first damaged file.
    pub fn verify(&self, pipeline: &BackedUpPipeline) -> Result {
        let (bounds, mut index) = (&pipeline.bounds, 0);
        self.check_chunk(&pipeline.state, &mut |record| {
            index += 1;
            match (index, record.kind) {
                (1, _) if record.bounds().as_ref() == Ok(bounds) => Ok(()),
                (2, Kind::Definition) => Ok(()),
                (3.., Kind::State | Kind::Position | Kind::Timer | Kind::Input)
                    if record.sequence <= bounds.next =>
                {
                    Ok(())
                }
                _ => Err("a record doesn't match the pipeline's events".to_owned()),
            }
        })?;
        for (track, kind, needed) in [
            (&pipeline.events, Kind::Events, bounds.first..bounds.next),
            (&pipeline.dead_letters, Kind::DeadLetters, 0..bounds.dead_letters),
        ] {
            let mut next = track.first().min(needed.start);
            for chunk in &track.chunks {
                self.check_chunk(chunk, &mut |record| {
                    if (record.kind, record.sequence) != (kind, next) {
                        return Err(format!("event {next} is missing"));
                    }
                    next += record.events().map_err(|error| error.to_string())?.len() as i64;
                    Ok(())
                })?;
            }
            if next != needed.end {
                return Err(damaged(&self.directory.path, &format_args!("event {next} is missing")));
            }
        }
        Ok(())
    }

    fn check_chunk(&self, chunk: &Chunk, check: &mut dyn FnMut(Record<'_>) -> Result<(), String>) -> Result {
        let path = self.directory.file_path(chunk.file);
        let unreadable = |error: io::Error| match error.kind() {
            io::ErrorKind::PermissionDenied => super::directory::failed("read", &path)(error),
            _ => damaged(&path, &error),
        };
        let (mut file, mut bytes) = (self.open_chunk(chunk).map_err(unreadable)?, Vec::new());
        let (mut offset, mut checksum) = (0, 0);
        while Record::read(&mut file, &mut bytes).map_err(unreadable)? {
            let checked = Record::decode(&bytes).map_err(|error| error.to_string()).and_then(&mut *check);
            checked.map_err(|reason| damaged(&path, &format_args!("at byte {offset}, {reason}")))?;
            (offset, checksum) = (offset + bytes.len() as u64, crc32c::crc32c_append(checksum, &bytes));
        }
        if (offset, checksum) != (chunk.bytes, chunk.checksum) {
            return Err(damaged(&path, &"its length or its checksum differs from the manifest"));
        }
        Ok(())
    }
}

fn damaged(path: &Path, reason: &dyn Display) -> Error {
    Error::Backup {
        text: format!("{} is damaged: {reason}", path.display()),
        help: "take a new backup with `disruptor backup --full`, or use an earlier backup",
    }
}

/// Reads chunks one after another, with one open file at a time.
struct Records<'a> {
    backup: &'a Backup,
    chunks: std::vec::IntoIter<&'a Chunk>,
    open: Option<Box<dyn Read + Send>>,
}

impl Read for Records<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.open.as_mut().map_or(Ok(0), |file| file.read(into))?;
            if read > 0 || into.is_empty() {
                return Ok(read);
            }
            let Some(chunk) = self.chunks.next() else { return Ok(0) };
            self.open = Some(Box::new(self.backup.open_chunk(chunk)?));
        }
    }
}
