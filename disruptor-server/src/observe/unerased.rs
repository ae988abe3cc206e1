//! Finds what has outlived a pipeline's retention by age, and what the server may not or can't erase.

use std::fs;
use std::path::PathBuf;
use std::time::SystemTime;

use disruptor_api::Problem;
use disruptor_engine::Stream;

use crate::letters::dead_letters;

/// Returns the parts of a replica that a repair has moved aside: a consumer, or the dead letters. They may
/// have the only copy of a state or of a letter, so only an operator removes them.
pub(super) fn parts_moved_aside(stream: &Stream) -> Vec<PathBuf> {
    if stream.retention_age().is_none() {
        return Vec::new();
    }
    let directories = [stream.directory().to_owned(), stream.directory().join("consumers")];
    let entries = directories.into_iter().filter_map(|it| fs::read_dir(it).ok()).flatten().flatten();
    let is_aside =
        |name: &str| name.rsplit_once(".aside-").is_some_and(|(_, time)| time.parse::<u64>().is_ok());
    entries.filter(|entry| is_aside(&entry.file_name().to_string_lossy())).map(|entry| entry.path()).collect()
}

/// Returns a problem if a dead letter has an event that retention has removed. Settling a letter doesn't
/// remove it, because replicas and backups count on every letter's number.
pub(super) fn expired_letters(stream: &Stream) -> Option<Problem> {
    let age = stream.retention_age()?;
    // Another alert reports letters that can't be read.
    let published: SystemTime = dead_letters(stream).ok()??.get(0, |letter| letter.event.time()).ok()??;
    published.elapsed().is_ok_and(|elapsed| elapsed > age).then(|| {
        Problem::new("dead letters keep copies of events that are older than the pipeline's retention")
            .help("if those events must be erased, delete the pipeline and create it again")
    })
}
