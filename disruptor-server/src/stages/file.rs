//! Writes events to files, a line of JSON for each.
//!
//! Files are named after their first event. After a restart, the stage continues behind the last whole line,
//! so that every event has exactly one line.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use bytes::BytesMut;
use disruptor_api::{FileStage, Secret};
use disruptor_engine::{Event, Sequence};

use super::handler::{Failure, Handler, Recipe, Taken};
use super::{Check, Context, Kind, MAX_BATCH_BYTES};
use crate::lines::{Frame, Writer};

const EXTENSION: &str = "ndjson";

/// The number of bytes that are read at a time to find the last line.
const BLOCK: u64 = 64 << 10;

/// The most events that are written at a time.
const BATCH: usize = 1_024;

struct Files {
    directory: PathBuf,
    rotate: u64,
    keep: Option<u32>,
    current: Option<Current>,
    /// Events up to this one are in the files.
    last: Sequence,
    writer: Writer,
    buffer: BytesMut,
    /// The first event in the buffer.
    first: Option<Sequence>,
    /// The last event in the buffer.
    newest: Sequence,
}

/// The file that is being written.
struct Current {
    file: File,
    /// The length up to which its lines are whole.
    length: u64,
}

impl Files {
    fn open(directory: PathBuf, options: &FileStage) -> Result<Self, Failure> {
        let failed = |action: &str, path: &Path, error: io::Error| {
            Failure::Wait(format!("cannot {action} {}: {error}", path.display()))
        };
        fs::create_dir_all(&directory).map_err(|error| failed("create", &directory, error))?;
        let newest = files(&directory).map_err(|error| failed("list", &directory, error))?.pop();
        let (current, last) = match newest {
            None => (None, -1),
            Some((first, path)) => {
                let opened = File::options().read(true).write(true).open(&path);
                let ended = opened.and_then(|mut file| {
                    let (length, last) = find_end(&mut file)?;
                    file.set_len(length)?;
                    Ok((Current { file, length }, last))
                });
                let (current, last) = ended.map_err(|error| failed("open", &path, error))?;
                // An empty file says that all events before it are in earlier ones.
                (Some(current), last.unwrap_or(first - 1))
            }
        };
        Ok(Self {
            directory,
            rotate: options.rotate.0,
            keep: options.keep,
            current,
            last,
            writer: Writer::new(Frame::Lines, false),
            buffer: BytesMut::new(),
            first: None,
            newest: last,
        })
    }

    /// Writes the buffer behind the last whole line.
    fn write(&mut self) -> io::Result<()> {
        let Some(first) = self.first else { return Ok(()) };
        if self.current.as_ref().is_some_and(|current| current.length >= self.rotate)
            && let Some(full) = self.current.take()
        {
            full.file.sync_data()?;
        }
        let current = match &mut self.current {
            Some(current) => current,
            none => {
                let path = self.directory.join(format!("{first:020}.{EXTENSION}"));
                let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
                File::open(&self.directory)?.sync_all()?;
                none.insert(Current { file, length: 0 })
            }
        };
        // A write that failed may have left a part.
        current.file.set_len(current.length)?;
        current.file.seek(SeekFrom::Start(current.length))?;
        current.file.write_all(&self.buffer)?;
        current.length += self.buffer.len() as u64;
        self.last = self.newest;
        Ok(())
    }

    /// Removes the oldest files.
    fn clean(&self) -> io::Result<()> {
        let Some(keep) = self.keep else { return Ok(()) };
        let files = files(&self.directory)?;
        let old = files.len().saturating_sub(keep.max(1) as usize);
        files[..old].iter().try_for_each(|(_, path)| fs::remove_file(path))
    }
}

impl<'a> Kind<'a> for &'a FileStage {
    fn name(&self) -> &'static str {
        "file"
    }

    fn check(&self, check: &mut Check<'_>) {
        if let (Some(directory), Some(permissions)) = (&self.directory, check.permissions())
            && !permissions.allows_directory(Path::new(directory))
        {
            let help = "leave `directory` out, or let the operator add it to `allow.directories` in \
                        the server's configuration";
            check.error(
                "/directory",
                format!("this server may not write to `{}`", directory.escape_debug()),
                help,
            );
        }
        if self.rotate.0 < 1 << 10 {
            check.error("/rotate", format!("a file of {} is too small", self.rotate), "choose 1 KiB or more");
        }
    }

    fn build(&self, context: &Context<'_>) -> Recipe {
        let default = || context.directory.join("files").join(context.name);
        let (directory, stage) =
            (self.directory.as_ref().map_or_else(default, PathBuf::from), FileStage::clone(self));
        Recipe::new(move || Files::open(directory.clone(), &stage))
    }

    fn secrets(&self) -> Vec<(String, &'a Secret)> {
        Vec::new()
    }

    fn targets(&self) -> Vec<(String, &'a str)> {
        Vec::new()
    }
}

impl Handler for Files {
    fn batch(&self) -> usize {
        BATCH
    }

    fn is_full(&self) -> bool {
        let length = self.current.as_ref().map_or(0, |current| current.length);
        let room = if length < self.rotate { self.rotate - length } else { self.rotate };
        self.buffer.len() as u64 >= room.min(MAX_BATCH_BYTES as u64)
    }

    fn begin(&mut self) {
        self.buffer.clear();
        (self.first, self.newest) = (None, self.last);
    }

    fn take(&mut self, event: &Event<'_>) -> Result<Taken, Failure> {
        if event.sequence > self.last {
            self.writer.write(event, &mut self.buffer);
            self.first.get_or_insert(event.sequence);
            self.newest = event.sequence;
        }
        Ok(Taken::Passed)
    }

    fn finish(&mut self) -> Result<(), Failure> {
        self.write()
            .and_then(|()| self.clean())
            .map_err(|error| Failure::Wait(format!("cannot write to {}: {error}", self.directory.display())))
    }

    fn sync(&mut self) -> Result<(), Failure> {
        let Some(current) = &self.current else { return Ok(()) };
        current.file.sync_data().map_err(|error| {
            Failure::Wait(format!("cannot sync a file in {}: {error}", self.directory.display()))
        })
    }
}

/// Returns the files with their first events, in order.
fn files(directory: &Path) -> io::Result<Vec<(Sequence, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let first = path.file_stem().and_then(|name| name.to_str()).and_then(|name| name.parse().ok());
        if let Some(first) = first
            && path.extension().is_some_and(|extension| extension == EXTENSION)
        {
            files.push((first, path));
        }
    }
    files.sort();
    Ok(files)
}

/// Returns the length up to which a file has whole lines, and the sequence of the last one.
fn find_end(file: &mut File) -> io::Result<(u64, Option<Sequence>)> {
    let mut start = file.metadata()?.len();
    let mut tail = Vec::new();
    loop {
        if let Some(end) = tail.iter().rposition(|byte| *byte == b'\n') {
            let line = tail[..end].iter().rposition(|byte| *byte == b'\n').map(|before| before + 1);
            if line.is_some() || start == 0 {
                let line = &tail[line.unwrap_or(0)..end];
                let sequence = sequence_of(line).ok_or_else(|| {
                    io::Error::other("its last line has no sequence; move the file away to begin a new one")
                })?;
                return Ok((start + end as u64 + 1, Some(sequence)));
            }
        } else if start == 0 {
            return Ok((0, None));
        }
        let size = start.min(BLOCK);
        start -= size;
        let mut block = vec![0; size as usize];
        file.seek(SeekFrom::Start(start))?;
        file.read_exact(&mut block)?;
        block.append(&mut tail);
        tail = block;
    }
}

fn sequence_of(line: &[u8]) -> Option<Sequence> {
    let digits = line.strip_prefix(b"{\"sequence\":")?;
    let end = digits.iter().position(|byte| !byte.is_ascii_digit())?;
    str::from_utf8(&digits[..end]).ok()?.parse().ok()
}
