//! Copies of a directory, taken and put back at one instant.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::disk::Times;
use super::host::Host;

pub(crate) struct Image {
    /// By their paths within the directory, so that a directory comes before its entries.
    entries: BTreeMap<PathBuf, Copied>,
}

struct Copied {
    /// A directory has none.
    bytes: Option<Vec<u8>>,
    times: Option<Times>,
}

impl Image {
    pub(crate) fn empty_directory() -> Self {
        Self { entries: BTreeMap::from([(PathBuf::new(), Copied { bytes: None, times: None })]) }
    }

    pub(crate) fn take(host: &Host, directory: &str) -> io::Result<Self> {
        let (root, mut image) = (host.path(directory), Self::empty_directory());
        let mut unvisited = Vec::from_iter(root.exists().then(|| root.clone()));
        while let Some(path) = unvisited.pop() {
            let metadata = fs::metadata(&path)?;
            let times = host.disk.times.borrow().get(&metadata.ino()).copied();
            let bytes = if metadata.is_dir() { None } else { Some(fs::read(&path)?) };
            if metadata.is_dir() {
                for entry in fs::read_dir(&path)? {
                    unvisited.push(entry?.path());
                }
            }
            let relative = path.strip_prefix(&root).expect("it is within the root").to_owned();
            image.entries.insert(relative, Copied { bytes, times });
        }
        Ok(image)
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = (&Path, &[u8])> {
        self.entries.iter().filter_map(|(path, copied)| Some((path.as_path(), copied.bytes.as_deref()?)))
    }

    /// Gives the files new times, as `cp` does. Otherwise the image is like a snapshot of a block device.
    pub(crate) fn without_times(mut self) -> Self {
        self.entries.values_mut().for_each(|copied| copied.times = None);
        self
    }

    pub(crate) fn remove_file(&mut self, path: &str) {
        self.entries.remove(Path::new(path));
    }

    /// Replaces a directory with the image, durably.
    pub(crate) fn put(&self, host: &Host, directory: &str) -> io::Result<()> {
        let root = host.path(directory);
        if root.exists() {
            fs::remove_dir_all(&root)?;
        }
        for (relative, copied) in &self.entries {
            let path = root.join(relative);
            match &copied.bytes {
                Some(bytes) => fs::write(&path, bytes)?,
                None => fs::create_dir(&path)?,
            }
            let new = Times { born: host.wall_time(), modified: host.wall_time() };
            host.disk.times.borrow_mut().insert(fs::metadata(path)?.ino(), copied.times.unwrap_or(new));
        }
        host.disk.flush()
    }
}
