//! Finds the files that match an input's path, and their rotated versions.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, DirEntry};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirEntryExt, FileTypeExt};
use std::path::{Path, PathBuf};

use glob::Pattern;

use super::entry::{Entry, Role};
use super::known::{AllKnown, Archive, Known};
use super::names::{before_backup, has_pattern, originals, without_rotation_suffix};
use crate::inputs::Sources;

#[derive(Debug)]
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
        self.pattern.is_none().then(|| self.directory.join(&self.name))
    }

    fn matches(&self, name: &str) -> bool {
        self.pattern.as_ref().map_or(name == self.name, |pattern| pattern.matches(name))
    }

    /// Returns the names that a rotated file may have had. A pattern alone doesn't tell: `day-1-2.csv` is no
    /// rotation unless there was a `day-1.csv`.
    fn own_names(&self, known: &AllKnown) -> HashSet<String> {
        if self.pattern.is_none() {
            return HashSet::from([self.name.clone()]);
        }
        let earlier = known.files.iter().flat_map(|file| [file.origin.clone(), file.name.clone()]);
        children(&self.directory).map(|file| name_of(&file)).chain(earlier).collect()
    }

    /// If `name` is a rotated form of one of `own_names`, returns that one.
    fn original(&self, name: &str, own_names: &HashSet<String>) -> Option<String> {
        let mut all = originals(name);
        all.retain(|it| self.matches(it));
        if self.matches(name) {
            // These are never looked for, but a pattern may match them. `renamecopy` makes `app.log.tmp`.
            let base = name.strip_suffix(".tmp").or(before_backup(name));
            all.push(base.unwrap_or(without_rotation_suffix(name)).to_owned());
        }
        all.into_iter().find(|it| it != name && own_names.contains(it))
    }

    /// Lists the input's files, each under one name. Fails only if the input's own directory can't be read.
    pub(super) fn list(&self, known: &AllKnown) -> Result<Listing, String> {
        let (mut listing, own_names) = (Listing::default(), self.own_names(known));
        let followed = known.files.iter().filter(|file| !file.is_gone && !file.is_left_out);
        let inodes: HashSet<_> = followed.map(|file| file.id.inode).collect();
        let classify = |file: &DirEntry| {
            let name = name_of(file);
            let original = self.original(&name, &own_names);
            let role = match &original {
                _ if self.matches(&name) => Role::MatchesPath,
                // The first scan has seen all older files of this kind, so no clock needs to be trusted.
                Some(_) if without_rotation_suffix(&name) == self.name => Role::Rotated { since: 0 },
                Some(_) => Role::Rotated { since: known.since },
                None if inodes.contains(&file.ino()) => Role::Renamed,
                None => return None,
            };
            Some((original, role))
        };
        self.add_directory(&self.directory, classify, &mut listing)
            .map_err(|error| format!("cannot read {}: {error}", self.directory.display()))?;
        let archives: BTreeSet<_> = known.archives.iter().map(|it| &it.directory).collect();
        for directory in archives.into_iter().filter(|it| **it != self.directory) {
            if let Err(error) = self.add_archive(directory, known, &own_names, &mut listing)
                && error.kind() != ErrorKind::NotFound
            {
                let reason = error.to_string();
                listing.unreadable.push(Unreadable { path: directory.clone(), reason, is_file: false });
            }
        }
        listing.entries.sort_by_cached_key(|it| (!it.matches_path(), it.is_rotated(), it.path.clone()));
        let mut ids = HashSet::new();
        listing.entries.retain(|entry| ids.insert(entry.id));
        Ok(listing)
    }

    /// Looks for directories into which the input's files were rotated, and adds them to `known.archives`. A
    /// subdirectory only needs a recent rotated file. Any other must hold one of the `lost` files.
    pub(super) fn find_archives(&self, known: &mut AllKnown, lost: &[Known]) {
        let own_names = self.own_names(known);
        let listed = known.archives.iter().map(|it| &it.directory).chain([&self.directory]);
        let mut seen: HashSet<_> = listed.filter_map(|it| it.canonicalize().ok()).collect();
        let roots = [&self.directory].into_iter().chain(self.sources.directories());
        let with_children = |root: &PathBuf| {
            let below = children(root).filter(|it| it.file_type().is_ok_and(|kind| !kind.is_file()));
            [root.clone()].into_iter().chain(below.map(|it| it.path())).collect::<Vec<_>>()
        };
        for directory in roots.flat_map(with_children) {
            let is_new = directory.canonicalize().is_ok_and(|real| real.is_dir() && seen.insert(real));
            if !is_new || known.foreign.contains(&directory) {
                continue;
            }
            if self.is_foreign(&directory) {
                // The other program's file can be missing for a while, so remember it.
                known.foreign.insert(directory);
                continue;
            }
            let mut listing = Listing::default();
            let _ = self.add_archive(&directory, known, &own_names, &mut listing);
            let is_near = directory.parent() == Some(&self.directory);
            let is_own = |entry: &Entry| {
                let holds = |file: &Known| {
                    entry.version.modified >= file.version.modified
                        && file.names().any(|name| name == entry.original)
                        && file.is_continued_by(entry).unwrap_or(false)
                };
                (is_near && entry.version.modified > known.since) || lost.iter().any(holds)
            };
            if listing.entries.iter().any(is_own) {
                known.archives.push(Archive { directory });
            }
        }
    }

    /// Whether a directory belongs to another program. For the input `/logs/a/app.log`, the file
    /// `/logs/b/app.log` makes `/logs/b` and `/logs/b/old` foreign.
    fn is_foreign(&self, directory: &Path) -> bool {
        let is_current =
            |name: &str| self.matches(name) && !originals(name).iter().any(|it| self.matches(it));
        let mut places = directory.ancestors().take(2).take_while(|it| *it != self.directory);
        places.any(|place| children(place).any(|file| is_current(&name_of(&file))))
    }

    fn add_archive(
        &self,
        directory: &Path,
        known: &AllKnown,
        own_names: &HashSet<String>,
        into: &mut Listing,
    ) -> io::Result<()> {
        let classify = |file: &DirEntry| {
            let original = self.original(&name_of(file), own_names)?;
            Some((Some(original), Role::Rotated { since: known.since }))
        };
        self.add_directory(directory, classify, into)
    }

    /// Adds the files for which `classify` returns a role, along with any name before rotation.
    fn add_directory(
        &self,
        directory: &Path,
        classify: impl Fn(&DirEntry) -> Option<(Option<String>, Role)>,
        into: &mut Listing,
    ) -> io::Result<()> {
        let is_directory_allowed = self.sources.may_read_real(&directory.canonicalize()?);
        for file in fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()? {
            let Some((original, role)) = classify(&file) else { continue };
            let path = file.path();
            let is_allowed = || match file.file_type() {
                Ok(kind) if !kind.is_symlink() => is_directory_allowed,
                // A link may lead out of its directory.
                _ => path.canonicalize().is_ok_and(|real| self.sources.may_read_real(&real)),
            };
            let (reason, is_file) = match fs::metadata(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => (error.to_string(), true),
                Ok(_) if !is_allowed() => {
                    ("it is a link to a file that this server may not read".into(), true)
                }
                Ok(metadata) if metadata.is_file() => {
                    into.entries.push(Entry::new(path, original, role, &metadata));
                    continue;
                }
                Ok(metadata) if metadata.is_dir() => ("it is a directory".into(), false),
                Ok(metadata) if metadata.file_type().is_fifo() => ("it is a named pipe".into(), false),
                Ok(_) => ("it isn't a regular file".into(), false),
            };
            if !matches!(role, Role::Renamed) {
                into.unreadable.push(Unreadable { path, reason, is_file });
            }
        }
        Ok(())
    }
}

/// Returns nothing for a directory that can't be read.
fn children(directory: &Path) -> impl Iterator<Item = DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

fn name_of(file: &DirEntry) -> String {
    file.file_name().to_string_lossy().into_owned()
}
