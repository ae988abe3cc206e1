//! Recognizes files when they are renamed, packed and cut, as log rotation does, and knows how far each is
//! read.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::SystemTime;

use disruptor_decode::decompress;
use disruptor_engine::Sequence;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The number of bytes by which files are told apart.
const HEAD: usize = 1024;

/// The number of files that are remembered after they are gone.
const MOST_GONE: usize = 1_000;

/// A file as it is on the disk now.
#[derive(Clone, Debug)]
pub(super) struct Listed {
    pub(super) path: PathBuf,
    pub(super) name: String,
    device: u64,
    pub(super) inode: u64,
    pub(super) size: u64,
    pub(super) modified: SystemTime,
    /// The first bytes, unpacked.
    head: Vec<u8>,
    pub(super) is_packed: bool,
}

impl Listed {
    /// Looks at a file. Returns `None` if there is nothing to read, or if it is still being packed.
    pub(super) fn look(path: PathBuf, name: String) -> io::Result<Option<Self>> {
        let file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let metadata = file.metadata()?;
        if !metadata.is_file() || metadata.len() == 0 {
            return Ok(None);
        }
        let text = decompress(file)?;
        let mut head = Vec::new();
        let read = text.reader.take(HEAD as u64).read_to_end(&mut head);
        if head.is_empty() || read.is_err() && !text.is_compressed {
            return read.map(|_| None);
        }
        Ok(Some(Self {
            path,
            name,
            device: metadata.dev(),
            inode: metadata.ino(),
            size: metadata.len(),
            modified: metadata.modified()?,
            head,
            is_packed: text.is_compressed,
        }))
    }
}

/// How far a file is read.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Known {
    /// The file's number in the ids of its events.
    pub(super) number: u64,
    name: String,
    device: u64,
    inode: u64,
    /// The length and the hash of its first bytes.
    head: (usize, String),
    /// Reading continues at this byte, behind this number of lines and events.
    pub(super) offset: u64,
    pub(super) lines: u64,
    pub(super) events: u64,
    /// The number of events that are published.
    pub(super) published: u64,
    /// The size of the file up to which it needs no more reading.
    pub(super) size: u64,
    /// Whether the file was there before the input, which reads only newer ones.
    pub(super) is_left_out: bool,
    /// Whether reading has stopped at a mistake. Whoever corrects it may change everything but the name.
    #[serde(default)]
    pub(super) is_wrong: bool,
    #[serde(default)]
    is_gone: bool,
}

impl Known {
    /// Whether a text begins as this file does.
    fn begins_as(&self, text: &[u8]) -> bool {
        text.get(..self.head.0).is_some_and(|head| hash(head) == self.head.1)
    }

    fn update(&mut self, listed: &Listed) {
        self.name.clone_from(&listed.name);
        (self.device, self.inode, self.is_gone) = (listed.device, listed.inode, false);
        if self.head.0 != listed.head.len() {
            self.head = (listed.head.len(), hash(&listed.head));
        }
    }
}

fn hash(text: &[u8]) -> String {
    Sha256::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// All files that an input has read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct AllKnown {
    /// Events of this input from this sequence on may be missing in what the files say.
    pub(super) sequence: Sequence,
    next: u64,
    pub(super) files: Vec<Known>,
}

impl AllKnown {
    /// Returns how many files have ever got a number.
    pub(super) fn numbered(&self) -> u64 {
        self.next
    }

    pub(super) fn get(&mut self, number: u64) -> Option<&mut Known> {
        self.files.iter_mut().find(|known| known.number == number)
    }

    /// Finds out which file each of these is, and returns their numbers. Leaves out copies of files that are
    /// still there: rotation makes those before it removes or cuts the file. `is_new` says whether a new file
    /// is to be read.
    pub(super) fn recognize(
        &mut self,
        listed: Vec<Listed>,
        is_new: impl Fn(&Listed) -> bool,
    ) -> Vec<(u64, Listed)> {
        let (mut found, mut rest) = (Vec::new(), Vec::new());
        self.files.iter_mut().for_each(|known| known.is_gone = true);
        for listed in listed {
            let is_same = |known: &&mut Known| {
                (known.device, known.inode) == (listed.device, listed.inode)
                    && known.begins_as(&listed.head)
                    && listed.size >= known.size
            };
            match self.files.iter_mut().find(is_same) {
                Some(known) => {
                    known.update(&listed);
                    found.push((known.number, listed));
                }
                None => rest.push(listed),
            }
        }
        for listed in rest {
            let base = base(&listed.name);
            let is_corrected =
                |known: &&mut Known| known.is_gone && known.is_wrong && known.name == listed.name;
            let is_like = |known: &Known| known.begins_as(&listed.head) && self::base(&known.name) == base;
            if let Some(known) = self.files.iter_mut().find(is_corrected) {
                (known.offset, known.lines, known.events, known.size) = (0, 0, 0, 0);
                known.update(&listed);
                found.push((known.number, listed));
            } else if let Some(known) = self.files.iter_mut().find(|known| known.is_gone && is_like(known)) {
                // Its size may differ now, because it is packed.
                known.size = 0;
                known.update(&listed);
                found.push((known.number, listed));
            } else if !self.files.iter().any(|known| !known.is_gone && is_like(known)) {
                let known = self.add(&listed, !is_new(&listed));
                found.push((known, listed));
            }
        }
        self.forget();
        found
    }

    fn add(&mut self, listed: &Listed, is_left_out: bool) -> u64 {
        let number = self.next;
        self.next += 1;
        self.files.push(Known {
            number,
            name: listed.name.clone(),
            device: listed.device,
            inode: listed.inode,
            head: (listed.head.len(), hash(&listed.head)),
            offset: 0,
            lines: 0,
            events: 0,
            published: 0,
            size: 0,
            is_left_out,
            is_wrong: false,
            is_gone: false,
        });
        number
    }

    /// Forgets the oldest files that are gone.
    fn forget(&mut self) {
        let gone = self.files.iter().filter(|known| known.is_gone).count();
        let mut surplus = gone.saturating_sub(MOST_GONE);
        self.files.retain(|known| {
            let is_kept = !known.is_gone || surplus == 0;
            surplus -= usize::from(!is_kept);
            is_kept
        });
    }

    /// Returns the numbers and names of the files that were there at the last look.
    pub(super) fn present(&self) -> Vec<(u64, String)> {
        let present = self.files.iter().filter(|known| !known.is_gone && !known.is_left_out);
        present.map(|known| (known.number, known.name.clone())).collect()
    }
}

/// Returns the name that a file had before it was rotated and packed: `orders.log` for `orders.log.2.gz` and
/// `orders.log-20261220`.
pub(super) fn base(name: &str) -> &str {
    let mut base = name;
    for packed in [".gz", ".zst"] {
        base = base.strip_suffix(packed).unwrap_or(base);
    }
    let without = base.trim_end_matches(|it: char| it.is_ascii_digit() || it == '-');
    let is_rotated = without.len() < base.len() && !without.trim_end_matches(['.', '-']).is_empty();
    match without.strip_suffix('.') {
        Some(before) if is_rotated => before,
        _ if is_rotated && base[without.len()..].starts_with('-') => without,
        _ => base,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotated_files_have_the_name_of_the_first_one() {
        for rotated in [
            "orders.log",
            "orders.log.1",
            "orders.log.2.gz",
            "orders.log-20261220",
            "orders.log-2026-12-20.zst",
        ] {
            assert_eq!(base(rotated), "orders.log", "{rotated}");
        }
        assert_eq!(base("orders-2026-12-20.ndjson.gz"), "orders-2026-12-20.ndjson");
        assert_eq!(base("20261220"), "20261220");
        assert_eq!(base("mp3"), "mp3");
    }
}
