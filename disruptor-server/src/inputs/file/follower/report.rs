//! Shows in an input's status what keeps it from reading its files.

use std::path::Path;

use super::Follower;
use crate::inputs::feed::Stop;
use crate::inputs::file::known::Known;
use crate::inputs::file::matching::SETTLE_TIME;
use crate::inputs::file::scanner::Scan;

struct Obstacle {
    reason: String,
    /// Whether the whole input counts as waiting.
    is_blocking: bool,
}

impl Follower {
    /// Shows in the input's status what keeps files from being read, and sets the input's state: waiting if a
    /// problem blocks the whole input, and otherwise running. Under `disruptor run`, a blocking problem is
    /// returned as an error instead, and without one the input has ended.
    pub(super) fn report(&self, scan: &Scan) -> Result<(), Stop> {
        let progress = &self.feed.progress;
        let obstacles = self.obstacles(scan);
        let blocking = obstacles.iter().find(|it| it.is_blocking).map(|it| it.reason.clone());
        progress.set_problems(obstacles.into_iter().map(|it| it.reason).collect());
        match blocking {
            Some(reason) if self.is_local => return Err(Stop::Error(reason)),
            Some(reason) => progress.wait(reason),
            None if self.is_local => progress.end(),
            None => progress.resume(),
        }
        Ok(())
    }

    /// Returns everything that keeps a file from being read, and whether each problem blocks the whole input.
    /// If the path is a pattern, a problem blocks only if reading a file has stopped at an error, or if a
    /// file is unreadable under `disruptor run` and the input doesn't skip mistakes.
    fn obstacles(&self, scan: &Scan) -> Vec<Obstacle> {
        let single_file = self.selector.single_file();
        let mut all = Vec::new();
        for blocked in self.blocked.values() {
            all.push(Obstacle { reason: blocked.reason.clone(), is_blocking: true });
        }
        for tail in self.tails.values() {
            if let Some(line) = tail.unclosed_for(SETTLE_TIME) {
                let cause = "a quote or bracket isn't closed, so the following lines can't be read yet";
                let reason = format!("{}: line {line}: {cause}", tail.reading.name);
                all.push(Obstacle { reason, is_blocking: false });
            }
        }
        for file in &scan.unreadable {
            let is_needed = self.is_local && file.is_file && !self.input.skip_mistakes;
            let is_blocking = is_needed || single_file.as_ref() == Some(&file.path);
            let reason = format!("cannot read {}: {}", file.path.display(), file.reason);
            all.push(Obstacle { reason, is_blocking });
        }
        for reason in &scan.matches.short {
            all.push(Obstacle { reason: reason.clone(), is_blocking: single_file.is_some() });
        }
        if let Some(path) = &single_file {
            if self.is_local && scan.entries.is_empty() && !path.exists() {
                let reason = format!("cannot read {}: there is no such file", path.display());
                all.push(Obstacle { reason, is_blocking: true });
            }
            if scan.matches.short.is_empty() && self.lacks_inherited(path) {
                let cause = "is missing or empty on this server, but the former leader has read it";
                let reason = format!("{} {cause}; provide the same file here", path.display());
                all.push(Obstacle { reason, is_blocking: true });
            }
        } else if let Some(reason) = self.missing_file() {
            all.push(Obstacle { reason, is_blocking: false });
        }
        all
    }

    /// Whether the former leader had the file with this path, and this server has lacked it for a while.
    fn lacks_inherited(&self, path: &Path) -> bool {
        self.known.files.iter().any(|file| {
            self.inherited.contains(&file.number)
                && path.ends_with(&file.name)
                && file.missing_since.is_some_and(|since| since.elapsed() >= SETTLE_TIME)
        })
    }

    /// Returns a warning if this server lacks the newest file of a pattern that the former leader had. Older
    /// files may have been removed on purpose, so the warning ends once the input has found a newer file.
    fn missing_file(&self) -> Option<String> {
        let is_missing = |file: &&Known| file.is_elsewhere && self.inherited.contains(&file.number);
        let newest = self.known.files.last().filter(is_missing)?;
        Some(format!(
            "{} is missing on this server, but the former leader has read it; provide the same files here",
            newest.name
        ))
    }
}
