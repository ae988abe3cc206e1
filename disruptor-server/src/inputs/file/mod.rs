//! Reads files, and follows them as they grow and are rotated.
//!
//! Two rules ensure that each line is published exactly once. First, an event's id contains its file's number
//! and its index in that file. The stored position may therefore lag, because after a restart the input finds
//! the newer events in the stream. Second, a file's number and fingerprint are stored before its bytes are
//! read, so a restart recognizes every file that an id names.

mod content;
mod entry;
mod events;
mod follower;
mod known;
mod listing;
mod matching;
mod names;
mod positions;
mod scanner;
mod tail;

use std::path::Path;

use disruptor_api::{Code, FileInput, Problem};
use follower::Follower;
use glob::Pattern;
use names::has_pattern;
pub(crate) use positions::{
    POSITIONS_NOTE_PREFIX, copy_positions_to_notes, export_positions, import_positions,
};

use super::feed::Feed;
use super::{Context, Kind, Sources, reading};

impl Kind for FileInput {
    /// Returns the errors in the input's definition: in its path, and in its CSV options. `sources` has the
    /// directories that the operator lets inputs read.
    fn check(&self, sources: &Sources) -> Vec<Problem> {
        let mut problems = Vec::new();
        if let Err(reason) = check_path(Path::new(&self.path)) {
            let text = format!("cannot read `{}`: {reason}", self.path.escape_debug());
            let help = "write it as in `/var/log/orders.ndjson` or `/data/orders-*.csv`";
            problems.push(Problem::new(text).help(help).at("/path"));
        } else if !sources.may_read(Path::new(&self.path)) {
            let text = format!("this server may not read `{}`", self.path.escape_debug());
            let help = "the operator can allow it: add the absolute path of its directory to `allow.read` in \
                        the server's configuration";
            problems.push(Problem::new(text).help(help).code(Code::NotAllowed).at("/path"));
        }
        problems.extend(reading::check(&self.csv));
        problems
    }

    fn build(&self, context: &Context<'_>, mut feed: Feed) -> Box<dyn FnOnce() + Send> {
        feed.skips_errors = self.skip_mistakes;
        Follower::build(self.clone(), context, feed)
    }

    fn stores_position(&self) -> bool {
        true
    }
}

/// Fails unless `path` ends in a valid file name or glob pattern, such as `orders-*.csv`, and has no pattern
/// in its directory.
fn check_path(path: &Path) -> Result<(), &'static str> {
    let name = path.file_name().and_then(|name| name.to_str()).ok_or("the path has no file name")?;
    Pattern::new(name).map_err(|error| error.msg)?;
    if path.parent().is_some_and(|directory| has_pattern(&directory.to_string_lossy())) {
        return Err("only the file name can contain `*` and `?`, not the directory");
    }
    Ok(())
}
