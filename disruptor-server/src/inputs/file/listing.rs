//! Finds the files of an input: those that match its path, and their rotated versions.
//!
//! The input's path names one file, or has a pattern in its last part. An *archive* is a directory into which
//! the input's files are rotated, together with the naming that rotation uses there. `origins` are the names
//! under which the known files were first found.

use std::collections::{BTreeSet, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::unix::fs::{DirEntryExt, FileTypeExt};
use std::path::{Path, PathBuf};

use glob::Pattern;
use serde::{Deserialize, Serialize};

use super::entry::{Entry, FileId, Role, Time};
use crate::inputs::Sources;

/// How rotation changes a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Naming {
    /// `app.log.1`, `app.log-20261220.gz`
    Suffix,
    /// `app.1.log`, `app-2026-12-20.log.gz`, `app.log_2026.12.20`
    Other,
}

/// Where rotation puts files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Archive {
    pub(super) directory: PathBuf,
    pub(super) naming: Naming,
    /// Unknown files that were last modified before this time predate the input.
    pub(super) since: Time,
}

/// A file that can't be read.
#[derive(Clone, Debug)]
pub(super) struct Unreadable {
    pub(super) path: PathBuf,
    pub(super) reason: String,
    /// False for directories, FIFOs and other special files, which a pattern may match by accident.
    pub(super) is_file: bool,
}

#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) entries: Vec<Entry>,
    pub(super) unreadable: Vec<Unreadable>,
}

impl Listing {
    /// Adds the file at `path` as an entry, or else as an unreadable file. A missing file is ignored.
    /// `is_allowed` says whether the server may read it.
    fn add_file(&mut self, path: PathBuf, role: Role, is_allowed: bool) {
        let metadata = match fs::metadata(&path) {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) => {
                self.unreadable.push(Unreadable { path, reason: error.to_string(), is_file: true });
                return;
            }
        };
        if !is_allowed {
            let reason = "it is a link to a file that this server may not read".to_owned();
            self.unreadable.push(Unreadable { path, reason, is_file: true });
        } else if metadata.is_file() {
            self.entries.push(Entry::new(path, role, &metadata));
        } else {
            let reason = describe_special_file(&metadata).to_owned();
            self.unreadable.push(Unreadable { path, reason, is_file: false });
        }
    }

    /// Keeps one entry for each file. Links can give a file several names, and a name that matches the
    /// input's path then wins.
    fn keep_one_name_per_file(&mut self) {
        // The entries whose names match sort first, and `retain` keeps the first entry of each file.
        self.entries.sort_by_cached_key(|entry| (!entry.matches_path(), entry.path.clone()));
        let mut ids = HashSet::new();
        self.entries.retain(|entry| ids.insert(entry.id));
    }
}

/// A rotated file that a [search](Selector::search) has found.
#[derive(Debug)]
pub(super) struct RotatedFile {
    pub(super) entry: Entry,
    pub(super) archive: Archive,
    /// Whether the name and location alone prove that the file belongs to the input.
    pub(super) is_obviously_own: bool,
}

/// The path of an input.
#[derive(Debug)]
pub(super) struct Selector {
    directory: PathBuf,
    name: String,
    pattern: Option<Pattern>,
    sources: Sources,
}

impl Selector {
    /// Splits an input's path into its directory and its file name, which may be a glob pattern.
    pub(super) fn new(path: &Path, sources: Sources) -> Self {
        let directory = match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let pattern = if has_pattern(&name) { Pattern::new(&name).ok() } else { None };
        Self { directory: directory.to_owned(), name, pattern, sources }
    }

    /// Returns the path, unless it is a pattern.
    pub(super) fn single_file(&self) -> Option<PathBuf> {
        if self.pattern.is_none() { Some(self.directory.join(&self.name)) } else { None }
    }

    fn matches(&self, name: &str) -> bool {
        self.pattern.as_ref().map_or(name == self.name, |pattern| pattern.matches(name))
    }

    /// Returns the rotation scheme, if any, that would turn a name matching the input's path into `name`.
    pub(super) fn naming(&self, name: &str) -> Option<Naming> {
        naming(name, &|original| self.matches(original))
    }

    /// If `name` is a rotated name of one of this input's files, returns how rotation has changed the name.
    /// `origins` has the names under which the input's known files were first found.
    fn own_naming(&self, name: &str, origins: &HashSet<&str>) -> Option<Naming> {
        // `original` is the name before rotation. A pattern may also match files that other programs rotate
        // into the same directory. So with a pattern, `original` must be a known name, or must exist in the
        // input's directory.
        let is_own = |original: &str| {
            self.pattern.is_none() || origins.contains(original) || self.directory.join(original).exists()
        };
        naming(name, &|original| self.matches(original) && is_own(original))
    }

    /// Searches the input's directory for the files with these ids, whatever their names are. Opens each
    /// file, and returns it as an entry with the role `Held`. A file that can't be opened is left out.
    pub(super) fn find_moved(&self, ids: &[FileId]) -> Vec<Entry> {
        // Narrow the search by inode first, which needs no file's metadata.
        let names = self.names_with_inodes_of(ids);
        if names.is_empty() {
            return Vec::new();
        }
        let candidates = self.entries_in(&self.directory, |name| names.contains(OsStr::new(name)));
        // An inode can be reused, so compare the whole id.
        let moved = candidates.into_iter().filter(|entry| ids.iter().any(|id| id.is_same(&entry.id)));
        moved.filter_map(open_and_hold).collect()
    }

    /// Returns the names of the files in the input's directory that have the inode of one of `ids`.
    fn names_with_inodes_of(&self, ids: &[FileId]) -> HashSet<OsString> {
        let files = read_dir_ignoring_errors(&self.directory);
        let inodes: HashSet<_> = ids.iter().map(|id| id.inode).collect();
        files.filter(|file| inodes.contains(&file.ino())).map(|file| file.file_name()).collect()
    }

    /// Returns the allowed regular files in `directory` whose names `is_wanted` accepts, as entries with the
    /// role `Rotated`.
    fn entries_in(&self, directory: &Path, is_wanted: impl Fn(&str) -> bool) -> Vec<Entry> {
        // With `since: 0`, no file counts as older than the input.
        let role = |name: &str| is_wanted(name).then_some(Role::Rotated { since: 0 });
        let mut listing = Listing::default();
        // A directory that can't be listed counts as empty.
        let _ = self.add_directory(directory, role, &mut listing);
        listing.entries
    }

    /// Whether `directory` is the directory of the input's path, or a direct subdirectory of it.
    pub(super) fn is_near(&self, directory: &Path) -> bool {
        directory.ancestors().take(2).any(|it| it == self.directory)
    }

    /// Lists the files that match the input's path, and their rotated versions. Fails only if the input's own
    /// directory can't be read.
    ///
    /// `archives` are the known places of rotated files. `origins` has the names under which the known files
    /// were first found.
    pub(super) fn list(&self, archives: &[Archive], origins: &HashSet<&str>) -> Result<Listing, String> {
        let mut listing = Listing::default();
        let role = |name: &str| self.role_in_own_directory(name, archives, origins);
        self.add_directory(&self.directory, role, &mut listing)
            .map_err(|error| format!("cannot read {}: {error}", self.directory.display()))?;
        self.add_other_directories(archives, origins, &mut listing);
        listing.keep_one_name_per_file();
        Ok(listing)
    }

    /// Returns the role of the file `name` in the input's directory, if the file belongs to the input.
    /// `archives` are the known places of rotated files. `origins` has the original name of each known file.
    fn role_in_own_directory(
        &self,
        name: &str,
        archives: &[Archive],
        origins: &HashSet<&str>,
    ) -> Option<Role> {
        if self.matches(name) {
            return Some(Role::MatchesPath);
        }
        // If the path is `app.log`, then `app.log.1` beside it belongs to the input without further proof.
        let is_rotation_of_single_file = self.pattern.is_none() && without_rotation_suffix(name) == self.name;
        if is_rotation_of_single_file {
            // With `since: 0`, no file counts as older than the input.
            return Some(Role::Rotated { since: 0 });
        }
        // Any other rotated file belongs to the input only if one of the `archives` covers it.
        self.role_in_archive(&self.directory, name, archives, origins)
    }

    /// Adds the rotated files in the directories of `archives`, other than the input's own. A directory that
    /// exists but can't be listed is added as unreadable.
    fn add_other_directories(&self, archives: &[Archive], origins: &HashSet<&str>, listing: &mut Listing) {
        let other_directories: HashSet<_> =
            archives.iter().map(|it| &it.directory).filter(|it| **it != self.directory).collect();
        for directory in other_directories {
            let role = |name: &str| self.role_in_archive(directory, name, archives, origins);
            let Err(error) = self.add_directory(directory, role, listing) else { continue };
            if error.kind() != io::ErrorKind::NotFound {
                let reason = error.to_string();
                listing.unreadable.push(Unreadable { path: directory.clone(), reason, is_file: false });
            }
        }
    }

    /// Returns the role `Rotated` if one of `archives` covers the file `name` in `directory`. The archive
    /// must have that directory, and the file's `naming`, such as a numbered suffix. `origins` has the
    /// original name of each known file.
    fn role_in_archive(
        &self,
        directory: &Path,
        name: &str,
        archives: &[Archive],
        origins: &HashSet<&str>,
    ) -> Option<Role> {
        // `own_naming` may read the disk, so check the directory first.
        if !archives.iter().any(|it| it.directory == directory) {
            return None;
        }
        let naming = self.own_naming(name, origins)?;
        let archive = archives.iter().find(|it| it.directory == directory && it.naming == naming)?;
        Some(Role::Rotated { since: archive.since })
    }

    /// Finds the rotated files that [`list`](Self::list) misses when it is given the same `archives` and
    /// `origins`. The caller learns new archives from these files.
    ///
    /// `foreign` has the directories that are known to belong to other programs. The search skips them, and
    /// adds any new ones.
    pub(super) fn search(
        &self,
        archives: &[Archive],
        origins: &HashSet<&str>,
        foreign: &mut BTreeSet<PathBuf>,
    ) -> Vec<RotatedFile> {
        let mut found = Vec::new();
        for directory in distinct_directories(self.searched_directories()) {
            if foreign.contains(&directory) {
                continue;
            }
            if self.is_foreign(&directory) {
                // Another program's log file is here or in the parent directory. That file can be missing
                // briefly, so remember the directory.
                foreign.insert(directory);
                continue;
            }
            for entry in self.unlisted_rotated_files(&directory, archives, origins) {
                found.push(self.describe_rotated_file(entry, &directory, origins));
            }
        }
        found
    }

    /// Describes a rotated file that a search has found in `directory`.
    fn describe_rotated_file(&self, entry: Entry, directory: &Path, origins: &HashSet<&str>) -> RotatedFile {
        // The search has already found a naming for this file. So the fallback applies only if the unrotated
        // file has disappeared since.
        let naming = self.own_naming(&entry.name, origins).unwrap_or(Naming::Other);
        // For example, `app.log.1` obviously belongs to the input if `app.log` exists, and the rotated file
        // is in the same directory or in a direct subdirectory.
        let is_obviously_own = self.is_near(directory) && self.is_rotation_of_existing_file(&entry.name);
        // With this archive, `list` finds the file, and others in `directory` with the same `naming`. Unknown
        // files that are older than this file then count as older than the input.
        let archive = Archive { directory: directory.to_owned(), naming, since: entry.version.modified };
        RotatedFile { entry, archive, is_obviously_own }
    }

    /// Returns the input's rotated files in `directory` that `list` misses when it is given these `archives`.
    /// `origins` has the original name of each known file. An unreadable directory counts as empty.
    fn unlisted_rotated_files(
        &self,
        directory: &Path,
        archives: &[Archive],
        origins: &HashSet<&str>,
    ) -> Vec<Entry> {
        self.entries_in(directory, |name| {
            let Some(naming) = self.own_naming(name, origins) else { return false };
            !self.is_listed(directory, name, naming, archives)
        })
    }

    /// Whether `list` finds the file `name` in `directory`, which was rotated with this `naming`.
    fn is_listed(&self, directory: &Path, name: &str, naming: Naming, archives: &[Archive]) -> bool {
        // These are the rules of `role_in_archive` and `role_in_own_directory`, which `list` applies.
        let is_in_archive = archives.iter().any(|it| it.directory == directory && it.naming == naming);
        if self.directory != directory {
            return is_in_archive;
        }
        let is_rotation_of_single_file = self.pattern.is_none() && naming == Naming::Suffix;
        self.matches(name) || is_rotation_of_single_file || is_in_archive
    }

    /// Whether `name` is that of an existing file of the input, plus a rotation suffix.
    fn is_rotation_of_existing_file(&self, name: &str) -> bool {
        let base = without_rotation_suffix(name);
        // The suffix must have a number or a date. Compression alone, as in `app.log.gz`, doesn't count.
        let has_rotation_suffix = base != without_compression(name);
        has_rotation_suffix && self.matches(base) && self.directory.join(base).exists()
    }

    /// Returns the input's directory, the allowed directories, and the subdirectories and links directly in
    /// them.
    fn searched_directories(&self) -> Vec<PathBuf> {
        let mut directories = Vec::new();
        for root in [&self.directory].into_iter().chain(self.sources.directories()) {
            directories.push(root.clone());
            for child in read_dir_ignoring_errors(root) {
                let may_be_directory = child.file_type().is_ok_and(|kind| kind.is_dir() || kind.is_symlink());
                if may_be_directory {
                    directories.push(child.path());
                }
            }
        }
        directories
    }

    /// Whether a directory belongs to another program: the directory or its parent has an unrotated file that
    /// is named like the input's. Files in the input's own directory don't count. For the input
    /// `/logs/a/app.log`, the file `/logs/b/app.log` makes `/logs/b` and `/logs/b/old` foreign.
    fn is_foreign(&self, directory: &Path) -> bool {
        let directory_and_parent = directory.ancestors().take(2);
        for candidate in directory_and_parent {
            // The files in the input's own directory belong to the input.
            if self.directory == candidate {
                return false;
            }
            if self.has_current_file(candidate) {
                return true;
            }
        }
        false
    }

    /// Whether `directory` has a file whose name matches the input's path, and isn't a rotated name.
    fn has_current_file(&self, directory: &Path) -> bool {
        let is_current = |name: &str| self.matches(name) && self.naming(name).is_none();
        read_dir_ignoring_errors(directory).any(|file| is_current(&file.file_name().to_string_lossy()))
    }

    /// Adds the files of a directory to a listing, as entries or as unreadable files. `role` returns the role
    /// of a file name, or `None` if the file doesn't belong to the input.
    fn add_directory(
        &self,
        directory: &Path,
        role: impl Fn(&str) -> Option<Role>,
        into: &mut Listing,
    ) -> io::Result<()> {
        let is_directory_allowed = self.sources.may_read_real(&directory.canonicalize()?);
        for file in fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()? {
            let Some(role) = role(&file.file_name().to_string_lossy()) else { continue };
            let path = file.path();
            let is_allowed = match file.file_type() {
                Ok(kind) if !kind.is_symlink() => is_directory_allowed,
                // A link may lead out of its directory.
                _ => self.may_follow_link(&path),
            };
            into.add_file(path, role, is_allowed);
        }
        Ok(())
    }

    /// Whether the server may read the file to which a link leads.
    fn may_follow_link(&self, link: &Path) -> bool {
        match link.canonicalize() {
            Ok(real) => self.sources.may_read_real(&real),
            // The link is broken, so there is no target to check. `Listing::add_file` then fails to read its
            // metadata, and leaves the link out or reports it as unreadable.
            Err(_) => true,
        }
    }
}

/// Returns the entries of a directory that can be read. An unreadable directory has none.
fn read_dir_ignoring_errors(directory: &Path) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// Opens an entry's file, and returns the entry with the role `Held`. Returns `None` if opening fails.
fn open_and_hold(entry: Entry) -> Option<Entry> {
    let file = entry.open().ok()?.file;
    Some(Entry { role: Role::Held { file, is_deleted: false }, ..entry })
}

/// Leaves out the paths that can't be resolved, or that lead to the same directory as an earlier one.
fn distinct_directories(paths: Vec<PathBuf>) -> impl Iterator<Item = PathBuf> {
    let mut seen = HashSet::new();
    paths.into_iter().filter(move |path| {
        let Ok(real_path) = path.canonicalize() else { return false };
        seen.insert(real_path)
    })
}

/// Says why something that isn't a regular file can't be read.
fn describe_special_file(metadata: &fs::Metadata) -> &'static str {
    if metadata.is_dir() {
        "it is a directory"
    } else if metadata.file_type().is_fifo() {
        "it is a named pipe"
    } else {
        "it isn't a regular file"
    }
}

/// Whether rotation could produce `name` from a name that `is_original` accepts.
pub(super) fn is_rotated_form(name: &str, is_original: &dyn Fn(&str) -> bool) -> bool {
    naming(name, is_original).is_some()
}

/// Returns the rotation scheme that would produce `name` from a name that `is_original` accepts, or `None` if
/// `name` isn't a rotated form of such a name.
fn naming(name: &str, is_original: &dyn Fn(&str) -> bool) -> Option<Naming> {
    // As in `app.log.1`.
    if is_suffixed_original(name, is_original) {
        return Some(Naming::Suffix);
    }
    let name = without_compression(name);
    // As in `app.log.1.old`. logrotate's option `addextension` adds an extension after the suffix.
    let without_extension = name.rsplit_once('.').map_or(name, |(stem, _)| stem);
    if is_suffixed_original(without_extension, is_original) {
        return Some(Naming::Other);
    }
    // As in `app-2026-12-20.log`.
    is_stamped_original(name, is_original).then_some(Naming::Other)
}

/// Whether `name` is a name that `is_original` accepts, followed by a suffix such as `.1` or `.gz`.
fn is_suffixed_original(name: &str, is_original: &dyn Fn(&str) -> bool) -> bool {
    let base = without_rotation_suffix(name);
    base != name && is_original(base)
}

/// Whether `name` is a name that `is_original` accepts, with a number or a date inserted. For example,
/// `app-2026-12-20.log` is `app.log` with the stamp `-2026-12-20`.
fn is_stamped_original(name: &str, is_original: &dyn Fn(&str) -> bool) -> bool {
    // A stamp begins at a separator, and ends before a dot or at the end of the name. Try every such piece.
    for (start, _) in name.match_indices(['-', '.', '_']) {
        let (before, rest) = name.split_at(start);
        let dots = rest.match_indices('.').map(|(at, _)| at);
        for end in dots.chain([rest.len()]) {
            let (piece, after) = rest.split_at(end);
            if is_stamp(piece) && is_original(&[before, after].concat()) {
                return true;
            }
        }
    }
    false
}

/// Whether `piece` is a separator followed by a number or a date, such as `.1` or `-2026-12-20T10`.
fn is_stamp(piece: &str) -> bool {
    matches!(piece.as_bytes(), [_separator, b'0'..=b'9', ..])
        && piece.bytes().all(|byte| byte.is_ascii_digit() || b"-._:T".contains(&byte))
}

pub(super) fn has_pattern(name: &str) -> bool {
    name.contains(['*', '?', '['])
}

pub(super) fn without_compression(name: &str) -> &str {
    name.strip_suffix(".gz").or(name.strip_suffix(".zst")).unwrap_or(name)
}

/// Removes the suffixes that rotation adds: first that of compression, and then a number or a date. Returns
/// `orders.log` for `orders.log.2.gz` and `orders.log-20261220`.
pub(super) fn without_rotation_suffix(name: &str) -> &str {
    let name = without_compression(name);
    let Some(base) = before_trailing_number(name) else { return name };
    // In a name such as `-1`, the number is the name itself.
    let has_only_separators = base.chars().all(|char| matches!(char, '.' | '-'));
    if has_only_separators { name } else { base }
}

/// If `name` ends in a number or a date, such as `.2` or `-2026-12-20`, returns the part before that.
fn before_trailing_number(name: &str) -> Option<&str> {
    let stem = name.trim_end_matches(|char: char| char.is_ascii_digit() || char == '-');
    let number = &name[stem.len()..];
    if number.is_empty() {
        return None;
    }
    if let Some(before_dot) = stem.strip_suffix('.') {
        return Some(before_dot);
    }
    // Digits without a separator belong to the name, as in `orders2`.
    if number.starts_with('-') { Some(stem) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotated_names_are_recognized() {
        let selector = Selector::new(Path::new("/logs/app.log"), Sources::default());
        for name in ["app.log.1", "app.log.gz", "app.log.2.gz", "app.log-20261220", "app.log-2026-12-20.zst"]
        {
            assert_eq!(selector.naming(name), Some(Naming::Suffix), "{name}");
        }
        for name in ["app.1.log", "app.log.1.old.gz", "app-2026-12-20T10.log.gz", "app.log_2026.12.20"] {
            assert_eq!(selector.naming(name), Some(Naming::Other), "{name}");
        }
        for name in ["app.log", "app2.log", "app-eu.log", "app.log.tmp", "other.log.1", "ü-1.ü"] {
            assert_eq!(selector.naming(name), None, "{name}");
        }
    }
}
