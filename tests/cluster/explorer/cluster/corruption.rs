//! Chooses a byte of a server's files that has something to lose, and harms it.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::scenario::Harm;
use crate::tracer::Image;

const BLOCK_BYTES: usize = 4_096;

/// The layout of a journal's frames: see `docs/reference/journal-format.md`.
const FRAME_MAGIC: &[u8] = b"DPJf";
const FRAME_FIRST: Range<usize> = 32..40;
const FRAME_COUNT: Range<usize> = 48..52;

/// Which byte to choose.
#[derive(Clone, Copy, Default)]
pub(super) struct Choice<'a> {
    /// A part of the file's path, in which `*` stands for anything.
    pub(super) file: &'a str,
    pub(super) is_last_write: bool,
    pub(super) offset: Option<usize>,
}

pub(super) struct Target {
    /// Relative to the data directory.
    pub(super) path: String,
    pub(super) offset: usize,
    /// The file's present contents.
    bytes: Vec<u8>,
}

/// What is lost with a byte, in terms that are the same on all servers.
pub(super) enum Place {
    Events {
        journal: String,
        sequences: Range<u64>,
    },
    /// Any other file of a pipeline may cost the replica its vote. So all of them count as one place.
    Directory(String),
}

impl Place {
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Events { journal, sequences }, Self::Events { journal: other, sequences: others }) => {
                journal == other && sequences.start < others.end && others.start < sequences.end
            }
            (Self::Directory(own), Self::Directory(other)) => own == other,
            (Self::Directory(directory), Self::Events { journal, .. })
            | (Self::Events { journal, .. }, Self::Directory(directory)) => {
                Path::new(journal).starts_with(directory)
            }
        }
    }
}

/// Whether a path has the parts of one of these patterns, between which `*` stands for anything.
fn matches(path: &str, patterns: &str) -> bool {
    let has_parts = |pattern: &str| {
        pattern.split('*').try_fold(path, |rest, part| Some(rest.split_once(part)?.1)).is_some()
    };
    patterns.split(',').any(has_parts)
}

fn is_segment(path: &str) -> bool {
    path.ends_with(".segment")
}

fn choose_file<'a>(image: &'a Image, choice: Choice) -> Option<(&'a str, &'a [u8])> {
    let has_frames = |bytes: &[u8]| bytes.get(BLOCK_BYTES..).is_some_and(|it| it.starts_with(FRAME_MAGIC));
    let mut files: Vec<_> = image.files().filter_map(|(path, bytes)| Some((path.to_str()?, bytes))).collect();
    files.retain(|(path, bytes)| matches(path, choice.file) && bytes.len() > choice.offset.unwrap_or(0));
    files.retain(|(path, bytes)| !is_segment(path) || has_frames(bytes));
    let (path, bytes) = *fastrand::choice(&files)?;
    if !choice.is_last_write || !is_segment(path) {
        return Some((path, bytes));
    }
    files
        .into_iter()
        .rfind(|(other, _)| is_segment(other) && Path::new(other).parent() == Path::new(path).parent())
}

/// Returns an offset in what was written. All frames are equally likely, so that small ones are hit, too.
fn choose_offset(bytes: &[u8], is_last: bool) -> usize {
    let end = bytes.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1);
    let is_frame = |offset: &usize| bytes[*offset..].starts_with(FRAME_MAGIC);
    let starts: Vec<_> = [0].into_iter().chain((8..end).step_by(8).filter(is_frame)).chain([end]).collect();
    let frames = starts.len() - 1;
    let frame = fastrand::usize(if is_last { frames.saturating_sub(2) } else { 0 }..frames);
    let frame = starts[frame]..starts[frame + 1];
    // A header or a slot may be followed by unused zeroes.
    let used = bytes[frame.clone()].iter().rposition(|byte| *byte != 0).unwrap_or(0);
    frame.start + fastrand::usize(..=used)
}

impl Target {
    pub(super) fn choose(image: &Image, choice: Choice) -> Option<Self> {
        let (path, bytes) = choose_file(image, choice)?;
        let offset = choice.offset.unwrap_or_else(|| choose_offset(bytes, choice.is_last_write));
        Some(Self { path: path.to_owned(), offset, bytes: bytes.to_vec() })
    }

    /// Returns the events of the frame with the byte. A segment's header has none.
    fn sequences(&self) -> Option<Range<u64>> {
        if self.offset < BLOCK_BYTES {
            return Some(0..0);
        }
        let mut starts = (BLOCK_BYTES..=self.offset).rev().filter(|start| start % 8 == 0);
        let frame = &self.bytes[starts.find(|start| self.bytes[*start..].starts_with(FRAME_MAGIC))?..];
        let first = u64::from_le_bytes(frame.get(FRAME_FIRST)?.try_into().ok()?);
        let count = u32::from_le_bytes(frame.get(FRAME_COUNT)?.try_into().ok()?);
        Some(first..first + u64::from(count))
    }

    /// Each server defines a service's outputs by itself, so no other has a copy of that file.
    pub(super) fn is_replicated(&self) -> bool {
        !self.path.ends_with("-outputs/pipeline.json")
    }

    pub(super) fn place(&self) -> Place {
        let top = self.path.split('/').next().unwrap_or_default();
        let journal = self.path.rsplit_once('/').map_or("", |(directory, _)| directory);
        let has_gaps_filled = journal.ends_with("/journal");
        match self.sequences().filter(|_| has_gaps_filled && is_segment(&self.path)) {
            Some(sequences) => Place::Events { journal: journal.to_owned(), sequences },
            None => Place::Directory(top.to_owned()),
        }
    }

    pub(super) fn harm(&self, data: &Path, harm: Harm) -> io::Result<()> {
        let Self { offset, ref bytes, .. } = *self;
        let path = data.join(&self.path);
        let file = File::options().write(true).open(&path)?;
        match harm {
            Harm::Bit => file.write_all_at(&[bytes[offset] ^ (1 << fastrand::u8(..8))], offset as u64),
            Harm::Block => {
                let start = offset - offset % BLOCK_BYTES;
                let mut block = vec![0; BLOCK_BYTES.min(bytes.len() - start)];
                if fastrand::bool() {
                    fastrand::fill(&mut block);
                }
                file.write_all_at(&block, start as u64)
            }
            Harm::Truncated => file.set_len(offset as u64),
            Harm::Missing => fs::remove_file(path),
        }
    }
}
