//! What a stream has found to be wrong with its files, and what it has repaired by itself.

use std::path::PathBuf;
use std::sync::Mutex;

use crate::Error;
use crate::lock::lock;

/// A file of a stream that is damaged, missing or unreadable.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Damage {
    /// The file.
    pub path: PathBuf,
    /// Names the file, the cause and the fix.
    pub message: String,
    /// Whether a crash could have left the file half written. The file is one of two copies, and the stream
    /// uses the other. Otherwise the damage is definite.
    pub may_be_torn: bool,
    /// Whether the disk has only failed to read a file beside the journals, so that the file may be intact.
    pub is_read_error: bool,
}

impl Error {
    /// Returns the damage, if that is the cause of this error.
    #[must_use]
    pub fn damage(&self) -> Option<Damage> {
        let path = match self {
            Self::Journal(error) => error.damaged_file()?,
            Self::Damaged { path, .. } | Self::Lost { path, .. } => path,
            // Unlike a lack of file descriptors or permissions, `EIO` concerns the file's contents.
            Self::Io { action: "read", path, error } if error.raw_os_error() == Some(EIO) => path,
            _ => return None,
        };
        // Of all `Io` errors, only the failed read above gets here.
        let is_read_error = matches!(self, Self::Io { .. });
        Some(Damage { path: path.to_owned(), message: self.to_string(), may_be_torn: false, is_read_error })
    }
}

/// The same on every Unix.
const EIO: i32 = 5;

/// A stream's record of its damage and its repairs.
#[derive(Debug, Default)]
pub(crate) struct Findings(Mutex<Found>);

#[derive(Debug, Default)]
struct Found {
    damage: Option<Damage>,
    reports: u64,
    repairs: Vec<String>,
}

/// Limits the list of repairs, because a program might never take them.
const MAX_REPAIRS: usize = 100;

impl Findings {
    /// Records `damage`, unless definite damage is already known. Only one `Damage` is kept.
    pub(crate) fn report(&self, damage: Damage) {
        let mut found = lock(&self.0);
        found.reports += 1;
        if found.damage.as_ref().is_none_or(|earlier| earlier.may_be_torn) {
            found.damage = Some(damage);
        }
    }

    pub(crate) fn report_if_damage(&self, error: &Error) {
        if let Some(damage) = error.damage() {
            self.report(damage);
        }
    }

    pub(crate) fn damage(&self) -> Option<Damage> {
        lock(&self.0).damage.clone()
    }

    /// Returns how often damage was reported. A scrub notes this at its start, for `record_scrub`.
    pub(crate) fn reports(&self) -> u64 {
        lock(&self.0).reports
    }

    /// Replaces the known damage with the result of a scrub, unless a report has arrived since its start.
    pub(crate) fn record_scrub(&self, reports_at_start: u64, damage: Option<Damage>) {
        let mut found = lock(&self.0);
        // A clean scrub keeps a new report, which may concern a file that the scrub had already read.
        if damage.is_some() || found.reports == reports_at_start {
            found.damage = damage;
        }
    }

    /// Clears the known damage if a crash could have caused it. Definite damage stays.
    pub(crate) fn forget_torn(&self) {
        lock(&self.0).damage.take_if(|damage| damage.may_be_torn);
    }

    /// Keeps the description of a repair for `take_repairs`. Drops it if `MAX_REPAIRS` are waiting already.
    pub(crate) fn add_repair(&self, repair: String) {
        let repairs = &mut lock(&self.0).repairs;
        if repairs.len() < MAX_REPAIRS {
            repairs.push(repair);
        }
    }

    pub(crate) fn take_repairs(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.0).repairs)
    }
}
