//! The file `.crashes`, which keeps the records of crashed stages from one process to the next.

use std::fs;
use std::path::Path;

use disruptor_engine::files;
use serde::{Deserialize, Serialize};

use super::verdict::CrashRecord;
use crate::util::log;

const NAME: &str = ".crashes";
const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Stored {
    version: u32,
    records: Vec<CrashRecord>,
}

/// Returns no records if the file is missing, is damaged or has another version.
pub(super) fn load(directory: &Path) -> Vec<CrashRecord> {
    let Ok(json) = fs::read(directory.join(NAME)) else { return Vec::new() };
    match serde_json::from_slice(&json) {
        Ok(Stored { version: VERSION, records }) => records,
        _ => Vec::new(),
    }
}

/// Replaces the file, or removes it if there are no records. A failure is only logged.
pub(super) fn store(directory: &Path, records: &[CrashRecord]) {
    let path = directory.join(NAME);
    let stored = if records.is_empty() {
        fs::remove_file(&path)
    } else {
        let json = serde_json::to_vec(&Stored { version: VERSION, records: records.to_vec() });
        files::replace(&path, &json.expect("the records are plain data"))
    };
    if let Err(error) = stored {
        log(format_args!("warning: cannot update {}: {error}", path.display()));
    }
}
