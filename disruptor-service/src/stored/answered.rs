//! How far this server has answered calls, and a sum of their results.
//!
//! The log gets the hashes of results only about once a second, because a reply can't wait for a second sync.
//! This file covers the time in between. It is written before each batch's replies, and isn't synced, so it
//! is complete unless the machine has stopped since.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use disruptor_engine::Stream;
use disruptor_engine::fields::Fields;
use disruptor_journal::Sequence;

use twox_hash::XxHash64;

const FILE: &str = "answered";

/// Stands for the boot in a record that was synced when its run had ended.
const FINAL: u64 = 0;

/// Differs after each start of a Linux machine.
static BOOT: LazyLock<u64> =
    LazyLock::new(|| XxHash64::oneshot(0, &fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default()));

/// The entries `from..to`, of which the log may have no hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Answered {
    pub(crate) from: Sequence,
    pub(crate) to: Sequence,
    /// The log's time at the last of them, which tells them from the entries of another history.
    pub(crate) time: u64,
    /// A sum over their results.
    pub(crate) sum: u64,
    /// False if later calls may have been answered, too.
    pub(crate) is_complete: bool,
}

impl Answered {
    /// Returns `None` if this server has never led on this log, or if the file is damaged.
    pub(crate) fn load(log: &Path) -> Option<Self> {
        let bytes = fs::read(log.join(FILE)).ok()?;
        let (record, checksum) = bytes.split_last_chunk()?;
        let mut fields = Fields(record);
        let is_complete = [FINAL, *BOOT].contains(&fields.u64()?);
        let answered = Self {
            from: fields.i64()?,
            to: fields.i64()?,
            time: fields.u64()?,
            sum: fields.u64()?,
            is_complete,
        };
        (XxHash64::oneshot(0, record).to_le_bytes() == *checksum).then_some(answered)
    }
}

pub(crate) struct AnsweredFile {
    path: PathBuf,
    file: Option<File>,
}

impl AnsweredFile {
    pub(crate) fn new(log: &Stream) -> Self {
        Self { path: log.directory().join(FILE), file: None }
    }

    /// Replaces the record. If it `is_final`, it is also synced.
    pub(crate) fn write(&mut self, answered: Answered, is_final: bool) -> io::Result<()> {
        let Answered { from, to, time, sum, .. } = answered;
        let boot = if is_final { FINAL } else { *BOOT };
        let mut words = [boot, from.cast_unsigned(), to.cast_unsigned(), time, sum, 0].map(u64::to_le_bytes);
        words[5] = XxHash64::oneshot(0, words[..5].as_flattened()).to_le_bytes();
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(
                File::options().write(true).create(true).truncate(false).mode(0o600).open(&self.path)?,
            ),
        };
        file.write_all_at(words.as_flattened(), 0)?;
        if is_final { file.sync_data() } else { Ok(()) }
    }
}
