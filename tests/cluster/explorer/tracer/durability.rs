//! Remembers what isn't durable yet, and takes some of it back when the power fails.
//!
//! It keeps only POSIX's promises. A file's sync covers its bytes and its length, and only the sync of a
//! directory covers a name. Of the unsynced sectors, any may survive. Of the unsynced changes to names, those
//! before some moment survive, and a rename is atomic.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};

pub(super) type Inode = u64;

const SECTOR_BYTES: u64 = 512;

/// A file that has a name, or may have one after a power failure. A hard link in the attic keeps it.
struct Kept {
    link: PathBuf,
    unsynced: RefCell<Option<Unsynced>>,
}

struct Unsynced {
    durable_length: u64,
    /// The durable contents of each changed sector below that length, by offset.
    sectors: BTreeMap<u64, Vec<u8>>,
}

#[derive(Clone)]
enum Entry {
    File(Rc<Kept>),
    Directory(Inode),
}

/// A directory's entries after one change.
struct Listing {
    change: u64,
    entries: BTreeMap<OsString, Entry>,
}

pub(super) struct Durability {
    root: PathBuf,
    root_inode: Inode,
    attic: PathBuf,
    files: BTreeMap<Inode, Weak<Kept>>,
    /// The first listing of a directory is durable, and the last is its present one.
    directories: BTreeMap<Inode, Vec<Listing>>,
    /// Pairs of directories with an unsynced rename between them. The sync of either covers both.
    ties: Vec<[Inode; 2]>,
    changes: u64,
}

impl Drop for Kept {
    fn drop(&mut self) {
        fs::remove_file(&self.link).expect("the attic has the link");
    }
}

impl Kept {
    fn before_write(&self, range: Range<u64>) -> io::Result<()> {
        let file = File::open(&self.link)?;
        let length = file.metadata()?.len();
        let mut unsynced = self.unsynced.borrow_mut();
        let unsynced = unsynced.get_or_insert(Unsynced { durable_length: length, sectors: BTreeMap::new() });
        // A sector beyond the present length was saved when the file was truncated.
        let end = range.end.min(unsynced.durable_length).min(length);
        for offset in (range.start - range.start % SECTOR_BYTES..end).step_by(SECTOR_BYTES as usize) {
            if !unsynced.sectors.contains_key(&offset) {
                let mut sector = vec![0; SECTOR_BYTES.min(unsynced.durable_length - offset) as usize];
                file.read_exact_at(&mut sector, offset)?;
                unsynced.sectors.insert(offset, sector);
            }
        }
        Ok(())
    }

    /// Each unsynced sector, and the length, survives with this probability.
    fn lose_power(&self, survival: f64) -> io::Result<()> {
        let Some(Unsynced { durable_length, sectors }) = self.unsynced.take() else { return Ok(()) };
        let is_lost = || fastrand::f64() >= survival;
        let file = File::options().write(true).open(&self.link)?;
        let present_length = file.metadata()?.len();
        let length = if is_lost() { durable_length } else { present_length };
        for offset in (0..length).step_by(SECTOR_BYTES as usize) {
            let saved = sectors.get(&offset);
            let is_changed = saved.is_some() || offset + SECTOR_BYTES > durable_length;
            // If a truncation is lost, so is its effect on the sectors.
            let is_cut = offset + SECTOR_BYTES > present_length && length > present_length;
            if is_changed && (is_cut || is_lost()) {
                let durable = saved.map_or(&[][..], Vec::as_slice);
                file.write_all_at(durable, offset)?;
                let zeroes = durable_length.max(offset)..(offset + SECTOR_BYTES).max(durable_length);
                file.write_all_at(&vec![0; (zeroes.end - zeroes.start) as usize], zeroes.start)?;
            }
        }
        file.set_len(length)
    }
}

impl Durability {
    pub(super) fn new(root: PathBuf, attic: PathBuf) -> io::Result<Self> {
        fs::create_dir(&root)?;
        fs::create_dir(&attic)?;
        let root_inode = fs::metadata(&root)?.ino();
        let (files, directories) = (BTreeMap::new(), BTreeMap::new());
        let mut new = Self { root, root_inode, attic, files, directories, ties: Vec::new(), changes: 0 };
        new.flush()?;
        Ok(new)
    }

    fn file(&self, inode: Inode) -> Option<Rc<Kept>> {
        self.files.get(&inode)?.upgrade()
    }

    pub(super) fn has_file(&self, inode: Inode) -> bool {
        self.file(inode).is_some()
    }

    pub(super) fn before_write(&self, inode: Inode, range: Range<u64>) -> io::Result<()> {
        self.file(inode).map_or(Ok(()), |file| file.before_write(range))
    }

    /// Records one change to the entries of these directories.
    pub(super) fn after_renaming(&mut self, directories: &[PathBuf]) -> io::Result<()> {
        self.changes += 1;
        let mut changed = Vec::new();
        for path in directories {
            let inode = fs::metadata(path)?.ino();
            if self.directories.contains_key(&inode) && !changed.contains(&inode) {
                self.record_listing(inode, path)?;
                changed.push(inode);
            }
        }
        if let [one, other] = changed[..] {
            self.ties.push([one, other]);
        }
        Ok(())
    }

    fn record_listing(&mut self, directory: Inode, path: &Path) -> io::Result<()> {
        let mut entries = BTreeMap::new();
        for found in fs::read_dir(path)? {
            let found = found?;
            let inode = found.ino();
            if found.file_type()?.is_dir() {
                if !self.directories.contains_key(&inode) {
                    self.record_listing(inode, &found.path())?;
                }
                entries.insert(found.file_name(), Entry::Directory(inode));
            } else {
                entries.insert(found.file_name(), Entry::File(self.keep(inode, &found.path())?));
            }
        }
        self.directories.entry(directory).or_default().push(Listing { change: self.changes, entries });
        Ok(())
    }

    fn keep(&mut self, inode: Inode, path: &Path) -> io::Result<Rc<Kept>> {
        if let Some(file) = self.file(inode) {
            return Ok(file);
        }
        let link = self.attic.join(inode.to_string());
        fs::hard_link(path, &link)?;
        let file = Rc::new(Kept { link, unsynced: RefCell::new(None) });
        self.files.insert(inode, Rc::downgrade(&file));
        Ok(file)
    }

    pub(super) fn sync(&mut self, inode: Inode) {
        if let Some(file) = self.file(inode) {
            file.unsynced.take();
        } else if let Some(listings) = self.directories.get_mut(&inode).filter(|all| all.len() > 1) {
            listings.drain(..listings.len() - 1);
            let tied: Vec<_> = self.ties.extract_if(.., |pair| pair.contains(&inode)).flatten().collect();
            tied.into_iter().for_each(|other| self.sync(other));
            self.forget_unreachable();
        }
    }

    /// Frees the files of directories whose removal is durable.
    fn forget_unreachable(&mut self) {
        let mut reachable = BTreeSet::from([self.root_inode]);
        let mut unvisited = vec![self.root_inode];
        while let Some(directory) = unvisited.pop() {
            for entry in self.directories[&directory].iter().flat_map(|listing| listing.entries.values()) {
                if let Entry::Directory(inode) = entry
                    && reachable.insert(*inode)
                {
                    unvisited.push(*inode);
                }
            }
        }
        self.directories.retain(|inode, _| reachable.contains(inode));
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.directories.clear();
        self.files.clear();
        self.ties.clear();
        self.record_listing(self.root_inode, &self.root.clone())
    }

    /// Returns the old and the new inode of each directory whose removal was lost.
    pub(super) fn lose_power(&mut self) -> io::Result<Vec<(Inode, Inode)>> {
        let survival = fastrand::choice([0.0, 0.0, 0.5, 0.9]).expect("there are choices");
        for file in self.files.values().filter_map(Weak::upgrade) {
            file.lose_power(survival)?;
        }
        let unsynced: Vec<_> = self.directories.values().flat_map(|all| &all[1..]).collect();
        let last_change = fastrand::choice(unsynced).filter(|_| survival > 0.0).map_or(0, |it| it.change);
        let mut recreated = Vec::new();
        self.take_apart(&self.root)?;
        self.rebuild(self.root_inode, &self.root, last_change, &mut recreated)?;
        self.flush()?;
        Ok(recreated)
    }

    /// Empties a directory. Files and directories wait in the attic, so that they keep their inodes.
    fn take_apart(&self, path: &Path) -> io::Result<()> {
        for found in fs::read_dir(path)?.collect::<io::Result<Vec<_>>>()? {
            if found.file_type()?.is_dir() {
                self.take_apart(&found.path())?;
                fs::rename(found.path(), self.attic.join(found.ino().to_string()))?;
            } else {
                fs::remove_file(found.path())?;
            }
        }
        Ok(())
    }

    fn rebuild(
        &self,
        directory: Inode,
        path: &Path,
        last_change: u64,
        recreated: &mut Vec<(Inode, Inode)>,
    ) -> io::Result<()> {
        let listings = &self.directories[&directory];
        let listing = listings.iter().rfind(|it| it.change <= last_change).unwrap_or(&listings[0]);
        for (name, entry) in &listing.entries {
            let path = path.join(name);
            match entry {
                Entry::File(file) => fs::hard_link(&file.link, path)?,
                Entry::Directory(inode) => {
                    if fs::rename(self.attic.join(inode.to_string()), &path).is_err() {
                        fs::create_dir(&path)?;
                        recreated.push((*inode, fs::metadata(&path)?.ino()));
                    }
                    self.rebuild(*inode, &path, last_change, recreated)?;
                }
            }
        }
        Ok(())
    }
}
