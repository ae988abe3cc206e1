//! The definition in a pipeline's directory.
//!
//! The file is sealed with a checksum, and has a witness, so that both damage and loss are noticed.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use disruptor_api::{Definition, Problem, ProblemCause};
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
pub(crate) fn read_definition(directory: &Path) -> Result<Definition, Vec<Problem>> {
    let help = "correct or restore this file, or make the server's user its owner; the pipeline's events are \
                intact";
    let path = directory.join(DEFINITION);
    let name = path.display().to_string();
    let bytes = match files::read_sealed(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::InvalidData => {
            let problem = Problem::new(format!("cannot use {name}: {error}"));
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
        let with_help = |mut problem: Problem| {
            problem.help = None;
            Problem::new(problem.to_string()).help(help)
        };
        problems.into_iter().map(with_help).collect()
    })
}

/// Returns the stored definition. `None` means that it is missing or unusable, and may be replaced.
pub(super) fn read_usable_definition(directory: &Path) -> Result<Option<Definition>, Vec<Problem>> {
    // `NoRoom` means a limit of the OS, such as too many open files. The file may be intact, so return an
    // error rather than `None`.
    let lacks_room = |problem: &Problem| problem.cause == ProblemCause::NoRoom;
    match read_definition(directory) {
        Ok(definition) => Ok(Some(definition)),
        Err(problems) if problems.iter().any(lacks_room) => Err(problems),
        Err(_) => Ok(None),
    }
}

/// Fails if a pipeline with a stored definition has no journal. The journal is created first, so it is lost,
/// and a new one would give the old sequences to other events.
pub(super) fn check_stream_not_lost(directory: &Path) -> Result<(), Vec<Problem>> {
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
    let problem = Problem::new(format!("{} is missing or empty, so the events are gone", journal.display()));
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
pub(crate) fn write_definition(directory: &Path, definition: &Definition) -> io::Result<()> {
    let path = directory.join(DEFINITION);
    let new_bytes = files::seal(stages::to_stored(definition)?.as_bytes());
    // Skip a needless write. A write costs two syncs, which add up when a server opens thousands of
    // pipelines.
    let old = fs::metadata(&path).ok();
    let old_bytes = fs::read(&path).unwrap_or_default();
    let has_right_mode = old.as_ref().is_some_and(|it| it.permissions().mode() & 0o777 == DEFINITION_MODE);
    if !has_right_mode || old_bytes != new_bytes {
        files::replace_with_mode(&path, &new_bytes, DEFINITION_MODE)?;
        // Backups read the modification time to learn when the definition last changed. The trailing
        // whitespace is only the checksum.
        if let Some(old) = old
            && old_bytes.trim_ascii_end() == new_bytes.trim_ascii_end()
        {
            fs::File::open(&path)?.set_modified(old.modified()?)?;
        }
    } else if !files::witness(&path).exists() {
        // The witness is added last, so a crash may have come before the directory was synced.
        files::sync_parent(&path)?;
    }
    files::add_witness(&path);
    Ok(())
}

/// Stores a copy of a definition that is about to be replaced.
///
/// A crash can interrupt the change before the consumers of the removed stages are deleted. The copy then
/// shows which stages were removed.
pub(super) fn keep_previous(directory: &Path, definition: &Definition) -> io::Result<()> {
    let path = directory.join(PREVIOUS);
    // An existing copy is from an earlier change that is still unfinished, so keep that copy.
    if path.exists() {
        return Ok(());
    }
    write_sealed(&path, definition)
}

fn write_sealed(path: &Path, definition: &Definition) -> io::Result<()> {
    files::replace_with_mode(path, &files::seal(stages::to_stored(definition)?.as_bytes()), DEFINITION_MODE)
}

/// Returns what [`keep_previous`] has stored, unless that is missing or unreadable.
pub(super) fn read_previous(directory: &Path) -> Option<Definition> {
    let text = files::read_sealed(&directory.join(PREVIOUS)).ok()?;
    stages::from_stored("", &text).ok()
}

/// Returns the entry with which the pipeline last agreed, if any. An empty file stands for only a name.
pub(crate) fn read_configured(directory: &Path) -> Option<Definition> {
    let path = directory.join(CONFIGURED);
    if fs::metadata(&path).ok()?.len() == 0 {
        return Some(Definition::new(directory.file_name()?.to_str()?));
    }
    stages::from_stored("", &files::read_sealed(&path).ok()?).ok()
}

pub(crate) fn write_configured(directory: &Path, definition: &Definition) -> io::Result<()> {
    if *definition == Definition::new(&definition.name) {
        // This needs no sync: a lost record only makes the server refuse an edit.
        return fs::File::create(directory.join(CONFIGURED)).map(drop);
    }
    write_sealed(&directory.join(CONFIGURED), definition)
}

/// Removes the copy that `keep_previous` has stored, once the change of the definition is finished.
pub(super) fn remove_previous(directory: &Path) {
    // Ignore an error. If the copy stays, the pipeline's next start only tries to clean up after the removed
    // stages again, and finds their consumers already deleted.
    let _ = fs::remove_file(directory.join(PREVIOUS));
}

/// Fails if a definition was once written to this directory and is now missing. A directory that never had a
/// definition passes.
pub(crate) fn check_definition_not_lost(directory: &Path) -> Result<(), Problem> {
    let path = directory.join(DEFINITION);
    files::check_not_lost(&path).map_err(|_| {
        let help = "restore this file, or create the pipeline again, which keeps its events";
        Problem::new(format!("{} is missing", path.display())).help(help)
    })
}

impl Pipeline {
    /// Checks the files that hold the pipeline's definition and its inputs' positions, and rewrites a damaged
    /// definition. Returns a description of that repair, if there was one.
    pub(crate) fn scrub_own_files(&self) -> io::Result<Option<String>> {
        let is_rewritten = matches!(read_usable_definition(&self.directory), Ok(None));
        if is_rewritten {
            write_definition(&self.directory, &self.definition)?;
        }
        // Read the inputs' positions only to check their files. The result isn't needed.
        export_positions(&self.directory, &self.definition, &self.stream)?;
        if !is_rewritten {
            return Ok(None);
        }
        Ok(Some(format!("{} was damaged, and is rewritten", self.directory.join(DEFINITION).display())))
    }
}
