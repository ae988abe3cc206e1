//! The definition in a pipeline's directory.
//!
//! The file is sealed with a checksum, and has a witness, so that both damage and loss are noticed.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use disruptor_api as api;
use disruptor_engine::files;

use super::{DEFINITION, Pipeline, STREAM, problems};
use crate::inputs::export_positions;
use crate::stages;

/// A copy of the definition before a change. It exists until the consumers of the removed stages are deleted.
const PREVIOUS: &str = "previous.json";

/// The file that holds the pipeline's entry in the configuration, as it was when the two last agreed.
const CONFIGURED: &str = "configured.json";

/// A definition contains secrets, so only the owner may read its file.
const DEFINITION_MODE: u32 = 0o600;

/// Reads the stored definition. Fails if the file can't be read or parsed, or doesn't match its checksum.
pub(crate) fn read_definition(directory: &Path) -> Result<api::Definition, Vec<api::Problem>> {
    let help = "correct or restore this file, or make the server's user its owner; the pipeline's events are \
                intact";
    let path = directory.join(DEFINITION);
    let name = path.display().to_string();
    let bytes = match files::read_sealed(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::InvalidData => {
            let problem = api::Problem::new(format!("cannot use {name}: {error}"));
            return Err(vec![problem.help("correct or restore this file; the pipeline's events are intact")]);
        }
        Err(error) => {
            let problem = problems::file_failed(&format!("{name}: cannot read the file"), &error);
            return Err(vec![problem.help(help)]);
        }
    };
    stages::from_stored(&name, &bytes).map_err(|problems| {
        // The parser's advice is meant for a definition that a user has sent, but this is the server's own
        // file. So drop that advice, and give `help` instead.
        let with_help = |mut problem: api::Problem| {
            problem.help = None;
            api::Problem::new(problem.to_string()).help(help)
        };
        problems.into_iter().map(with_help).collect()
    })
}

/// Returns the stored definition. `None` means that it is missing or unusable, and may be replaced.
pub(super) fn read_usable_definition(directory: &Path) -> Result<Option<api::Definition>, Vec<api::Problem>> {
    // `NoRoom` means a limit of the OS, such as too many open files. The file may be intact, so return an
    // error rather than `None`.
    let lacks_room = |problem: &api::Problem| problem.cause == api::ProblemCause::NoRoom;
    match read_definition(directory) {
        Ok(definition) => Ok(Some(definition)),
        Err(problems) if problems.iter().any(lacks_room) => Err(problems),
        Err(_) => Ok(None),
    }
}

/// Fails if a pipeline with a stored definition has no journal. The journal is created first, so it is lost,
/// and a new one would give the old sequences to other events.
pub(super) fn check_stream_not_lost(directory: &Path) -> Result<(), Vec<api::Problem>> {
    let journal = directory.join(STREAM).join("journal");
    // Opening the stream reports any other error. With its `progress`, the journal names the missing segment.
    let is_known = |path: &Path| path.ends_with("progress") || path.extension() == Some("segment".as_ref());
    let is_lost = match fs::read_dir(&journal) {
        Ok(entries) => !entries.flatten().any(|it| is_known(&it.path())),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    if !is_lost {
        return Ok(());
    }
    let problem =
        api::Problem::new(format!("{} is missing or empty, so the events are gone", journal.display()));
    Err(vec![
        problem
            .help("put it back and restart the server, or delete the pipeline and then restore or create it"),
    ])
}

/// Returns when the stored definition last changed, in microseconds since 1970.
pub(crate) fn defined_micros(directory: &Path) -> Option<u64> {
    let modified = fs::metadata(directory.join(DEFINITION)).and_then(|it| it.modified()).ok()?;
    modified.duration_since(std::time::UNIX_EPOCH).ok()?.as_micros().try_into().ok()
}

/// Stores the definition, unless its file already has this content and the right mode.
pub(crate) fn write_definition(directory: &Path, definition: &api::Definition) -> io::Result<()> {
    let path = directory.join(DEFINITION);
    let new_bytes = files::seal(stages::to_stored(definition)?.as_bytes());
    let old = OldDefinition::read(&path);
    // Skip a needless write. A write costs two syncs, which add up when a server opens thousands of
    // pipelines.
    if old.has_right_mode() && old.bytes == new_bytes {
        // The content is right, but a crash may have interrupted its write before the directory was synced.
        finish_earlier_write(&path)?;
    } else {
        files::replace_with_mode(&path, &new_bytes, DEFINITION_MODE)?;
        old.keep_mtime_if_same_definition(&path, &new_bytes)?;
    }
    files::add_witness(&path);
    Ok(())
}

/// A definition's file before it is written. What couldn't be read is `None` or empty.
struct OldDefinition {
    metadata: Option<fs::Metadata>,
    bytes: Vec<u8>,
}

impl OldDefinition {
    fn read(path: &Path) -> Self {
        Self { metadata: fs::metadata(path).ok(), bytes: fs::read(path).unwrap_or_default() }
    }

    fn has_right_mode(&self) -> bool {
        self.metadata.as_ref().is_some_and(|it| it.permissions().mode() & 0o777 == DEFINITION_MODE)
    }

    /// Copies the modification time of the old file (`self`) to the new file at `path`, if both files hold
    /// the same definition. Backups read that time to learn when the definition last changed.
    fn keep_mtime_if_same_definition(&self, path: &Path, new_bytes: &[u8]) -> io::Result<()> {
        // Compare without the checksum, which is stored as trailing whitespace.
        let is_same_definition = self.bytes.trim_ascii_end() == new_bytes.trim_ascii_end();
        if is_same_definition && let Some(metadata) = &self.metadata {
            fs::File::open(path)?.set_modified(metadata.modified()?)?;
        }
        Ok(())
    }
}

/// Syncs the directory that contains `path`, in case an earlier write was interrupted before that sync.
fn finish_earlier_write(path: &Path) -> io::Result<()> {
    // `write_definition` adds the witness last. If it exists, a write has finished.
    if !files::witness(path).exists() {
        files::sync_parent(path)?;
    }
    Ok(())
}

/// Stores a copy of a definition that is about to be replaced.
///
/// A crash can interrupt the change before the consumers of the removed stages are deleted. The copy then
/// shows which stages were removed.
pub(super) fn keep_previous(directory: &Path, definition: &api::Definition) -> io::Result<()> {
    let path = directory.join(PREVIOUS);
    // An existing copy is from an earlier change that is still unfinished, so keep that copy.
    if path.exists() {
        return Ok(());
    }
    let sealed = files::seal(stages::to_stored(definition)?.as_bytes());
    files::replace_with_mode(&path, &sealed, DEFINITION_MODE)
}

/// Returns what [`keep_previous`] has stored, unless that is missing or unreadable.
pub(super) fn read_previous(directory: &Path) -> Option<api::Definition> {
    let text = files::read_sealed(&directory.join(PREVIOUS)).ok()?;
    stages::from_stored("", &text).ok()
}

/// Returns the entry with which the pipeline last agreed, if any. An empty file stands for only a name.
pub(crate) fn read_configured(directory: &Path) -> Option<api::Definition> {
    let path = directory.join(CONFIGURED);
    if fs::metadata(&path).ok()?.len() == 0 {
        return Some(api::Definition::new(directory.file_name()?.to_str()?));
    }
    stages::from_stored("", &files::read_sealed(&path).ok()?).ok()
}

pub(crate) fn write_configured(directory: &Path, definition: &api::Definition) -> io::Result<()> {
    if *definition == api::Definition::new(&definition.name) {
        // This needs no sync: a lost record only makes the server refuse an edit.
        return fs::File::create(directory.join(CONFIGURED)).map(drop);
    }
    let sealed = files::seal(stages::to_stored(definition)?.as_bytes());
    files::replace_with_mode(&directory.join(CONFIGURED), &sealed, DEFINITION_MODE)
}

/// Removes the copy that `keep_previous` has stored, once the change of the definition is finished.
pub(super) fn remove_previous(directory: &Path) {
    // Ignore an error. If the copy stays, the pipeline's next start only tries to clean up after the removed
    // stages again, and finds their consumers already deleted.
    let _ = fs::remove_file(directory.join(PREVIOUS));
}

/// Fails if a definition was once written to this directory and is now missing. A directory that never had a
/// definition passes.
pub(crate) fn check_definition_not_lost(directory: &Path) -> Result<(), api::Problem> {
    let path = directory.join(DEFINITION);
    files::check_not_lost(&path).map_err(|_| {
        let help = "restore this file, or create the pipeline again, which keeps its events";
        api::Problem::new(format!("{} is missing", path.display())).help(help)
    })
}

impl Pipeline {
    /// Checks the files that hold the pipeline's definition and its inputs' positions, and rewrites a damaged
    /// definition. Returns a description of that repair, if there was one.
    pub(crate) fn scrub_own_files(&self) -> io::Result<Option<String>> {
        let is_rewritten = self.rewrite_damaged_definition()?;
        // Read the inputs' positions only to check their files. The result isn't needed.
        export_positions(&self.directory, &self.definition, &self.stream)?;
        if !is_rewritten {
            return Ok(None);
        }
        Ok(Some(format!("{} was damaged, and is rewritten", self.directory.join(DEFINITION).display())))
    }

    /// Writes the definition again if its file is missing or unusable. Returns whether it did.
    fn rewrite_damaged_definition(&self) -> io::Result<bool> {
        match read_usable_definition(&self.directory) {
            Ok(Some(_intact)) => Ok(false),
            Ok(None) => {
                write_definition(&self.directory, &self.definition)?;
                Ok(true)
            }
            // The read has hit a limit of the OS, such as too many open files. The next scrub tries again.
            Err(_) => Ok(false),
        }
    }
}
