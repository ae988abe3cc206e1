//! Shows in an input's status what keeps it from reading its files.
//!
//! A *scan* lists the input's files. The input's path names either a single file or a pattern. A file is
//! *inherited* if a former leader of the pipeline may have read it, and this server hasn't found it yet.

use std::path::Path;

use super::Follower;
use crate::inputs::feed::Stop;
use crate::inputs::file::matching::SETTLE_TIME;
use crate::inputs::file::scanner::Scan;

struct Obstacle {
    reason: String,
    /// Whether the whole input counts as waiting.
    is_blocking: bool,
}

impl Follower {
    /// Shows in the input's status what keeps files from being read, and sets the input's state. On a server,
    /// the input waits if a problem blocks it, and otherwise runs. A one-shot input (`disruptor run`)
    /// fails if a problem blocks it, and otherwise ends.
    pub(super) fn update_status(&self, scan: &Scan) -> Result<(), Stop> {
        let progress = &self.feed.progress;
        let obstacles = self.obstacles(scan);
        let blocking = obstacles.iter().find(|it| it.is_blocking).map(|it| it.reason.clone());
        progress.set_problems(obstacles.into_iter().map(|it| it.reason).collect());
        match blocking {
            Some(reason) if self.is_one_shot => return Err(Stop::Error(reason)),
            Some(reason) => progress.show_waiting(reason),
            None if self.is_one_shot => progress.show_ended(),
            None => progress.show_running(),
        }
        Ok(())
    }

    /// Returns everything that keeps a file from being read, and whether each problem blocks the whole input.
    fn obstacles(&self, scan: &Scan) -> Vec<Obstacle> {
        // This is `None` if the input's path is a pattern.
        let single_file = self.selector.single_file();
        let mut all = Vec::new();
        // Reading these files has stopped at an error.
        for blocked in self.blocked.values() {
            all.push(Obstacle { reason: blocked.reason.clone(), is_blocking: true });
        }
        self.add_unclosed_lines(&mut all);
        self.add_unreadable_files(&mut all, scan, single_file.as_deref());
        // These files are shorter here than on the former leader, so they aren't read until the rest arrives.
        // With a pattern, the input goes on with its other files.
        for reason in &scan.matches.short_file_reasons {
            all.push(Obstacle { reason: reason.clone(), is_blocking: single_file.is_some() });
        }
        if let Some(path) = &single_file {
            self.add_missing_single_file(&mut all, scan, path);
        } else if let Some(reason) = self.missing_newest_file() {
            all.push(Obstacle { reason, is_blocking: false });
        }
        all
    }

    /// Adds the lines in which a quote or bracket has been open for a while. They don't block the input.
    fn add_unclosed_lines(&self, all: &mut Vec<Obstacle>) {
        // A tail is the reader of one file.
        for tail in self.tails.values() {
            if let Some(line) = tail.unclosed_for(SETTLE_TIME) {
                let cause = "a quote or bracket isn't closed, so the following lines can't be read yet";
                let reason = format!("{}: line {line}: {cause}", tail.reading.name);
                all.push(Obstacle { reason, is_blocking: false });
            }
        }
    }

    /// Adds the files that the scan couldn't read. `single_file` is `None` if the input's path is a pattern.
    fn add_unreadable_files(&self, all: &mut Vec<Obstacle>, scan: &Scan, single_file: Option<&Path>) {
        let needs_every_file = self.is_one_shot && !self.input.skip_mistakes;
        for file in &scan.unreadable {
            let is_only_file = single_file == Some(file.path.as_path());
            // A pattern may match a directory or a FIFO by accident, so such a match never blocks the input.
            let is_blocking = is_only_file || (needs_every_file && file.is_file);
            let reason = format!("cannot read {}: {}", file.path.display(), file.reason);
            all.push(Obstacle { reason, is_blocking });
        }
    }

    /// Adds a blocking obstacle if the input's only file is missing, and either the input is one-shot or the
    /// former leader has read the file.
    fn add_missing_single_file(&self, all: &mut Vec<Obstacle>, scan: &Scan, path: &Path) {
        if self.is_one_shot && scan.entries.is_empty() && !path.exists() {
            let reason = format!("cannot read {}: there is no such file", path.display());
            all.push(Obstacle { reason, is_blocking: true });
        }
        // `lacks_inherited` is also true for a file that is shorter here than on the former leader. But
        // `obstacles` has already listed such a file.
        let is_reported_as_short = !scan.matches.short_file_reasons.is_empty();
        if !is_reported_as_short && self.lacks_inherited(path) {
            let cause = "is missing or empty on this server, but the former leader has read it";
            let reason = format!("{} {cause}; provide the same file here", path.display());
            all.push(Obstacle { reason, is_blocking: true });
        }
    }

    /// Whether the former leader had the file with this path, and this server has lacked it for a while.
    fn lacks_inherited(&self, path: &Path) -> bool {
        self.known.files.iter().any(|file| {
            let is_inherited_at_path = self.inherited.contains(&file.number) && path.ends_with(&file.name);
            is_inherited_at_path && file.missing_since.is_some_and(|since| since.elapsed() >= SETTLE_TIME)
        })
    }

    /// Returns a warning if the former leader had the newest file of a pattern, and this server lacks it.
    fn missing_newest_file(&self) -> Option<String> {
        // Check only the newest file, because older files may have been removed on purpose.
        let newest = self.known.files.last()?;
        // `is_elsewhere` says that a new leader, perhaps another server, has waited for the file in vain.
        // `inherited` lists the former leader's files that this server hasn't found.
        let is_missing_here = newest.is_elsewhere && self.inherited.contains(&newest.number);
        if !is_missing_here {
            return None;
        }
        Some(format!(
            "{} is missing on this server, but the former leader has read it; provide the same files here",
            newest.name
        ))
    }
}
