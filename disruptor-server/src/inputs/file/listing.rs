//! Finds the files of an input: those that match its path, and their rotated versions.

use std::collections::{BTreeSet, HashSet};
use std::ffi::OsStr;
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

/// A rotated file that a [search](Selector::search) has found.
#[derive(Debug)]
pub(super) struct RotatedFile {
    pub(super) entry: Entry,
    pub(super) archive: Archive,
    /// Whether the name and location alone prove that the file belongs to the input.
    pub(super) is_obvious: bool,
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
    pub(super) fn new(path: &Path, sources: Sources) -> Self {
        let directory = path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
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

    /// Like `naming`, but only for the input's own files. A pattern may also match files that other programs
    /// rotate into the same archive directory. So with a pattern, the name before rotation must be in
    /// `origins`, or exist in the input's directory.
    fn own_naming(&self, name: &str, origins: &HashSet<&str>) -> Option<Naming> {
        let is_own = |original: &str| {
            self.pattern.is_none() || origins.contains(original) || self.directory.join(original).exists()
        };
        naming(name, &|original| self.matches(original) && is_own(original))
    }

    /// Searches the directory of the input's path for the files with these ids, whatever their names are now.
    /// Returns the files that it can open, as entries with the role `Held`.
    pub(super) fn find_moved(&self, ids: &[FileId]) -> Vec<Entry> {
        let mut listing = Listing::default();
        let files = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let inodes: HashSet<_> = ids.iter().map(|id| id.inode).collect();
        let names: HashSet<_> =
            files.filter(|it| inodes.contains(&it.ino())).map(|it| it.file_name()).collect();
        if !names.is_empty() {
            // This role is a placeholder, which `hold` replaces.
            let role = |name: &str| names.contains(OsStr::new(name)).then_some(Role::Rotated { since: 0 });
            // If the directory can't be listed, the file is reported as gone.
            let _ = self.add(&self.directory, role, &mut listing);
        }
        let hold = |entry: Entry| {
            Some(Entry { role: Role::Held { file: entry.open().ok()?.file, is_deleted: false }, ..entry })
        };
        listing
            .entries
            .into_iter()
            .filter(|it| ids.iter().any(|id| id.is_same(&it.id)))
            .filter_map(hold)
            .collect()
    }

    /// Whether `directory` is the directory of the input's path, or a direct subdirectory of it.
    pub(super) fn is_near(&self, directory: &Path) -> bool {
        directory.ancestors().take(2).any(|it| it == self.directory)
    }

    /// Lists the files that match the input's path, and the rotated files in the same directory and in the
    /// directories of `archives`. `origins` has the names under which the known files were first found. Fails
    /// only if the input's own directory can't be read.
    pub(super) fn list(&self, archives: &[Archive], origins: &HashSet<&str>) -> Result<Listing, String> {
        let mut listing = Listing::default();
        let role_in_own_directory = |name: &str| {
            if self.matches(name) {
                Some(Role::Named)
            } else if self.pattern.is_none() && without_suffix(name) == self.name {
                // With `since: 0`, no file counts as older than the input.
                Some(Role::Rotated { since: 0 })
            } else {
                self.role_in_archive(&self.directory, name, archives, origins)
            }
        };
        self.add(&self.directory, role_in_own_directory, &mut listing)
            .map_err(|error| format!("cannot read {}: {error}", self.directory.display()))?;
        let other_directories: HashSet<_> =
            archives.iter().map(|it| &it.directory).filter(|it| **it != self.directory).collect();
        for directory in other_directories {
            let role = |name: &str| self.role_in_archive(directory, name, archives, origins);
            if let Err(error) = self.add(directory, role, &mut listing)
                && error.kind() != io::ErrorKind::NotFound
            {
                let reason = error.to_string();
                listing.unreadable.push(Unreadable { path: directory.clone(), reason, is_file: false });
            }
        }
        // Links can give a file several names. Keep only one, and prefer one that matches the input's path.
        listing.entries.sort_by_cached_key(|entry| (!entry.is_named(), entry.path.clone()));
        let mut ids = HashSet::new();
        listing.entries.retain(|entry| ids.insert(entry.id));
        Ok(listing)
    }

    /// Returns the role of the file `name` in `directory`, if one of `archives` has that directory and the
    /// file's naming.
    fn role_in_archive(
        &self,
        directory: &Path,
        name: &str,
        archives: &[Archive],
        origins: &HashSet<&str>,
    ) -> Option<Role> {
        // Determining the naming may read the disk, so first make sure that this directory is an archive.
        if !archives.iter().any(|it| it.directory == directory) {
            return None;
        }
        let naming = self.own_naming(name, origins)?;
        let archive = archives.iter().find(|it| it.directory == directory && it.naming == naming)?;
        Some(Role::Rotated { since: archive.since })
    }

    /// Finds the rotated files that [`list`](Self::list) misses, given the same `archives` and `origins`. It
    /// searches the input's directory, the directories that the operator allows, and their direct
    /// subdirectories.
    ///
    /// `foreign` collects the directories that belong to other programs. The search skips them.
    pub(super) fn search(
        &self,
        archives: &[Archive],
        origins: &HashSet<&str>,
        foreign: &mut BTreeSet<PathBuf>,
    ) -> Vec<RotatedFile> {
        let mut found = Vec::new();
        let mut seen = HashSet::new();
        for directory in self.searched_directories() {
            let is_new = directory.canonicalize().is_ok_and(|real| seen.insert(real));
            if !is_new || foreign.contains(&directory) {
                continue;
            }
            // Remember that this directory belongs to another program. The directory then stays excluded even
            // while that program's current log file is briefly missing.
            if self.is_foreign(&directory) {
                foreign.insert(directory);
                continue;
            }
            for entry in self.unlisted_rotated_files(&directory, archives, origins) {
                let naming = self.own_naming(&entry.name, origins).unwrap_or(Naming::Other);
                let is_obvious = self.is_near(&directory) && self.is_rotation_of_existing_file(&entry.name);
                let archive = Archive { directory: directory.clone(), naming, since: entry.version.modified };
                found.push(RotatedFile { entry, archive, is_obvious });
            }
        }
        found
    }

    /// Returns the rotated files in one directory that `list` doesn't find. An unreadable directory has none.
    /// `archives` and `origins` are as in `list`.
    fn unlisted_rotated_files(
        &self,
        directory: &Path,
        archives: &[Archive],
        origins: &HashSet<&str>,
    ) -> Vec<Entry> {
        let is_own_directory = self.directory == directory;
        let role = |name: &str| {
            let naming = self.own_naming(name, origins)?;
            // The three ways in which `list` finds a file.
            let is_named = is_own_directory && self.matches(name);
            let is_beside_single_file =
                is_own_directory && self.pattern.is_none() && naming == Naming::Suffix;
            let is_in_archive = archives.iter().any(|it| it.directory == directory && it.naming == naming);
            let is_listed = is_named || is_beside_single_file || is_in_archive;
            if is_listed { None } else { Some(Role::Rotated { since: 0 }) }
        };
        let mut listing = Listing::default();
        let _ = self.add(directory, role, &mut listing);
        listing.entries
    }

    /// Whether `name` is that of an existing file of the input, plus a rotation suffix.
    fn is_rotation_of_existing_file(&self, name: &str) -> bool {
        let base = without_suffix(name);
        let has_rotation_suffix = base != without_compression(name);
        has_rotation_suffix && self.matches(base) && self.directory.join(base).exists()
    }

    /// Returns the input's directory, the allowed directories, and the subdirectories and links directly in
    /// them.
    fn searched_directories(&self) -> Vec<PathBuf> {
        let mut directories = Vec::new();
        for root in [&self.directory].into_iter().chain(self.sources.directories()) {
            let children = fs::read_dir(root).into_iter().flatten().flatten();
            let subdirectories =
                children.filter(|it| it.file_type().is_ok_and(|kind| kind.is_dir() || kind.is_symlink()));
            directories.push(root.clone());
            directories.extend(subdirectories.map(|it| it.path()));
        }
        directories
    }

    /// Whether a directory belongs to another program. It does if the directory or its parent has a live
    /// file: one whose name matches this input's path and isn't a rotated name.
    fn is_foreign(&self, directory: &Path) -> bool {
        let has_live_file = |directory: &Path| {
            let is_live = |name: &str| self.matches(name) && self.naming(name).is_none();
            let mut files = fs::read_dir(directory).into_iter().flatten().flatten();
            files.any(|file| is_live(&file.file_name().to_string_lossy()))
        };
        let directory_and_parent = directory.ancestors().take(2);
        // Stop at the input's own directory, whose live files belong to the input.
        directory_and_parent.take_while(|it| *it != self.directory).any(has_live_file)
    }

    /// Adds the files of a directory to a listing, as entries or as unreadable files. `role` returns the role
    /// of a file name, or `None` if the file doesn't belong to the input.
    fn add(
        &self,
        directory: &Path,
        role: impl Fn(&str) -> Option<Role>,
        into: &mut Listing,
    ) -> io::Result<()> {
        let is_directory_allowed = self.sources.may_read_real(&directory.canonicalize()?);
        for file in fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()? {
            let Some(role) = role(&file.file_name().to_string_lossy()) else { continue };
            let path = file.path();
            // `is_file` is false for directories and special files, which a pattern may match by accident.
            let mut refuse = |reason: &str, is_file| {
                into.unreadable.push(Unreadable { path: path.clone(), reason: reason.to_owned(), is_file });
            };
            // A link may lead out of its directory. For a broken link, `fs::metadata` decides below.
            let is_allowed = match file.file_type() {
                Ok(kind) if !kind.is_symlink() => is_directory_allowed,
                _ => path.canonicalize().map_or(true, |real| self.sources.may_read_real(&real)),
            };
            match fs::metadata(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => refuse(&error.to_string(), true),
                Ok(_) if !is_allowed => refuse("it is a link to a file that this server may not read", true),
                Ok(metadata) if metadata.is_file() => into.entries.push(Entry::new(path, role, &metadata)),
                Ok(metadata) if metadata.is_dir() => refuse("it is a directory", false),
                Ok(metadata) if metadata.file_type().is_fifo() => refuse("it is a named pipe", false),
                Ok(_) => refuse("it isn't a regular file", false),
            }
        }
        Ok(())
    }
}

/// Returns the rotation scheme that would produce `name` from a name that `is_original` accepts, or `None` if
/// `name` isn't a rotated form of such a name.
pub(super) fn naming(name: &str, is_original: &dyn Fn(&str) -> bool) -> Option<Naming> {
    let base = without_suffix(name);
    if base != name && is_original(base) {
        return Some(Naming::Suffix);
    }
    let name = without_compression(name);
    // logrotate's option `addextension` adds an extension after the rotation suffix, as in `app.log.1.old`.
    let stem = name.rsplit_once('.').map_or(name, |(stem, _)| stem);
    let stem_base = without_suffix(stem);
    if stem_base != stem && is_original(stem_base) {
        return Some(Naming::Other);
    }
    is_stamped_original(name, is_original).then_some(Naming::Other)
}

/// Whether removing a stamp from `name` leaves a name that `is_original` accepts. A stamp is a number or a
/// date with the separator before it, such as `-2026-12-20` in `app-2026-12-20.log`. It ends at a dot or at
/// the end of the name.
fn is_stamped_original(name: &str, is_original: &dyn Fn(&str) -> bool) -> bool {
    let is_stamp = |stamp: &str| {
        matches!(stamp.as_bytes(), [_separator, b'0'..=b'9', ..])
            && stamp.bytes().all(|byte| byte.is_ascii_digit() || b"-._:T".contains(&byte))
    };
    for (start, _) in name.match_indices(['-', '.', '_']) {
        let ends = name.match_indices('.').map(|(at, _)| at).chain([name.len()]);
        for end in ends {
            let has_stamp = name.get(start..end).is_some_and(is_stamp);
            if has_stamp && is_original(&[&name[..start], &name[end..]].concat()) {
                return true;
            }
        }
    }
    false
}

pub(super) fn has_pattern(name: &str) -> bool {
    name.contains(['*', '?', '['])
}

pub(super) fn without_compression(name: &str) -> &str {
    name.strip_suffix(".gz").or(name.strip_suffix(".zst")).unwrap_or(name)
}

/// Returns `orders.log` for `orders.log.2.gz` and `orders.log-20261220`.
pub(super) fn without_suffix(name: &str) -> &str {
    let name = without_compression(name);
    let stem = name.trim_end_matches(|char: char| char.is_ascii_digit() || char == '-');
    let suffix = &name[stem.len()..];
    let has_base = !stem.trim_end_matches(['.', '-']).is_empty();
    if suffix.is_empty() || !has_base {
        return name;
    }
    match stem.strip_suffix('.') {
        Some(base) => base,
        None if suffix.starts_with('-') => stem,
        // Digits without a separator belong to the name, as in `orders2`.
        None => name,
    }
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
