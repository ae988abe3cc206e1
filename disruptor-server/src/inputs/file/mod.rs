//! Reads files, and follows them as they grow and are rotated.
//!
//! The ids of the events say from which file they come, and which one they are there. What is stored about
//! the files may therefore be older than the events: after a restart, the input finds the last ones in the
//! stream.

mod known;
mod positions;

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use disruptor_api::{Code, FileInput, Problem};
use disruptor_decode::{Decoder, decompress};
use disruptor_engine::{ConsumeError, Consumer, Sequence, Start, Stream};
use glob::Pattern;
use known::{AllKnown, Listed, base};
use positions::Positions;

use super::feed::{Feed, Stop};
use super::reading::{self, CHUNK_BYTES, Reading};
use super::{Context, Kind, Sources};

impl Kind for FileInput {
    fn check(&self, sources: &Sources) -> Vec<Problem> {
        let path = if let Err(reason) = check_path(Path::new(&self.path)) {
            let text = format!("cannot read `{}`: {reason}", self.path.escape_debug());
            Some(Problem::new(text).help("write it as in `/var/log/orders.ndjson` or `/data/orders-*.csv`"))
        } else if !sources.may_read(Path::new(&self.path)) {
            let text = format!("this server may not read `{}`", self.path.escape_debug());
            let help = "the operator can allow it: add the whole path of its directory to `allow.read` in \
                        the server's configuration";
            Some(Problem::new(text).help(help).code(Code::NotAllowed))
        } else {
            None
        };
        path.map(|problem| problem.at("/path")).into_iter().chain(reading::check(&self.csv)).collect()
    }

    fn build(&self, context: &Context<'_>, feed: Feed) -> Box<dyn FnOnce() + Send> {
        let Context { name, directory, stream, is_replicated, sources } = *context;
        let positions = Positions::new(directory, name, is_replicated.then_some(stream));
        let files = Files::new(name, self.clone(), positions, stream, feed, sources.clone());
        Box::new(move || files.run())
    }

    fn stores_position(&self) -> bool {
        true
    }
}

/// Returns why this can't be a file or a pattern for files.
fn check_path(path: &Path) -> Result<(), &'static str> {
    let name = path.file_name().and_then(|name| name.to_str()).ok_or("it names no file")?;
    Pattern::new(name).map_err(|error| error.msg)?;
    if path.parent().is_some_and(|directory| has_pattern(&directory.to_string_lossy())) {
        return Err("only the name can have `*` and `?`, not the directory");
    }
    Ok(())
}

/// The time between two looks at the files.
const LOOK: Duration = Duration::from_millis(200);

/// The time between two attempts to read on behind a mistake.
const PAUSE: Duration = Duration::from_secs(2);

/// How often the positions are stored.
const INTERVAL: Duration = Duration::from_secs(1);

/// The time after which the last line of a file counts although it has no end.
const QUIET: Duration = Duration::from_secs(60);

/// The input's files.
struct Files {
    input: FileInput,
    /// What the ids of all events begin with.
    id: String,
    positions: Positions,
    feed: Feed,
    /// What the input may read. If the user runs the pipeline himself, it ends when it has read everything.
    sources: Sources,
    known: AllKnown,
    /// Whether nothing was read before, in an earlier run.
    is_first: bool,
    /// Whether the files were looked at in this run.
    has_looked: bool,
    stored: Instant,
    /// How many files have a number that a restart and the next leader know.
    stored_numbers: u64,
    open: BTreeMap<u64, Open>,
    /// What each path had at the last look.
    seen: HashMap<PathBuf, Listed>,
    /// What is wrong with the stored positions.
    problem: Option<String>,
    /// Reads the events that came after the positions were stored, up to this one.
    recovery: Option<(Consumer, Sequence)>,
}

/// A file that is being read.
struct Open {
    source: Box<dyn Read + Send>,
    reading: Reading,
    /// The number of bytes that were read, unpacked.
    offset: u64,
    inode: u64,
    is_packed: bool,
    changed: Instant,
}

impl Files {
    fn new(
        name: &str,
        input: FileInput,
        positions: Positions,
        stream: &Stream,
        feed: Feed,
        sources: Sources,
    ) -> Self {
        let (known, problem) = match positions.load() {
            Ok(known) => (known, None),
            Err(problem) => (None, Some(problem)),
        };
        let recovery =
            known.as_ref().map(|known| (stream.consumer(Start::At(known.sequence)), stream.committed()));
        Self {
            input,
            id: format!("input/{name}"),
            positions,
            feed,
            sources,
            is_first: known.is_none(),
            has_looked: false,
            known: known.unwrap_or_default(),
            stored: Instant::now(),
            stored_numbers: 0,
            open: BTreeMap::new(),
            seen: HashMap::new(),
            problem,
            recovery,
        }
    }

    fn run(mut self) {
        let progress = self.feed.progress.clone();
        if let Some(problem) = self.problem.take() {
            return progress.fail(problem);
        }
        if let Some((consumer, end)) = self.recovery.take()
            && let Err(error) = self.recover(consumer, end)
        {
            return progress.fail(format!("cannot find out how far the files are read: {error}"));
        }
        loop {
            match self.look() {
                Ok(has_news) => {
                    progress.resume();
                    if !has_news && self.sources.is_local {
                        progress.end();
                        break;
                    }
                    if !has_news && progress.sleep(LOOK) {
                        break;
                    }
                }
                Err(Stop::Error(reason)) if self.sources.is_local => {
                    progress.fail(reason);
                    break;
                }
                Err(Stop::Error(reason)) => {
                    progress.wait(reason);
                    if progress.sleep(PAUSE) {
                        break;
                    }
                }
                Err(Stop::Asked) => break,
            }
            if progress.is_stopped() {
                break;
            }
        }
        // Without it, the next run finds the position in the stream.
        let _ = self.store();
    }

    /// Finds the events that were published after the positions were stored.
    fn recover(&mut self, mut consumer: Consumer, end: Sequence) -> Result<(), ConsumeError> {
        while consumer.next_sequence() < end {
            let event = match consumer.try_next() {
                Ok(Some(event)) => event,
                Ok(None) => break,
                Err(ConsumeError::Gone { first, .. }) => {
                    consumer.seek(Start::At(first))?;
                    continue;
                }
                Err(error) => return Err(error),
            };
            let own = event.id().and_then(|id| id.strip_prefix(&self.id)?.strip_prefix('/')?.split_once('/'));
            if let Some((file, index)) = own
                && let (Ok(file), Ok(index)) = (file.parse(), index.parse::<u64>())
                && let Some(known) = self.known.get(file)
            {
                known.published = known.published.max(index + 1);
                self.known.sequence = event.sequence + 1;
            }
        }
        Ok(())
    }

    fn store(&mut self) -> Result<(), Stop> {
        self.stored = Instant::now();
        self.known.sequence = self.known.sequence.max(self.feed.next_sequence());
        self.positions.store(&self.known)
    }

    /// Lists the files that the input reads, the oldest first.
    fn list(&mut self) -> Result<Vec<Listed>, Stop> {
        let path = Path::new(&self.input.path);
        let directory = path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let wanted = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        let pattern = Pattern::new(&wanted).ok().filter(|_| has_pattern(&wanted));
        let failed =
            |path: &Path, error: io::Error| Stop::Error(format!("cannot read {}: {error}", path.display()));
        let entries = fs::read_dir(directory).map_err(|error| failed(directory, error))?;
        let (mut listed, mut seen) = (Vec::new(), HashMap::new());
        for entry in entries {
            let entry = entry.map_err(|error| failed(directory, error))?;
            let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
            let is_wanted = match &pattern {
                Some(pattern) => pattern.matches(&name),
                None => name == wanted || base(&name) == wanted,
            };
            if !is_wanted {
                continue;
            }
            let (Ok(metadata), Ok(real)) = (fs::metadata(&path), path.canonicalize()) else { continue };
            if !self.sources.may_read_real(&real) {
                let text = format!("{} is a link to a file that this server may not read", path.display());
                return Err(Stop::Error(text));
            }
            // Most files haven't changed since the last look.
            let is_same = |known: &Listed| {
                let modified = metadata.modified().ok() == Some(known.modified);
                modified && (metadata.len(), metadata.ino()) == (known.size, known.inode)
            };
            let found = match self.seen.remove(&path).filter(is_same) {
                Some(known) => Some(known),
                None => Listed::look(path.clone(), name).map_err(|error| failed(&path, error))?,
            };
            if let Some(found) = found {
                seen.insert(path, found.clone());
                listed.push(found);
            }
        }
        self.seen = seen;
        if listed.is_empty() && self.sources.is_local && pattern.is_none() && !path.exists() {
            return Err(Stop::Error(format!("cannot read {}: there is no such file", path.display())));
        }
        listed.sort_by(|one, other| {
            let names = one.name.cmp(&other.name);
            // `orders.log.1` is older than `orders.log`.
            let names = if pattern.is_some() { names } else { names.reverse() };
            one.modified.cmp(&other.modified).then(names)
        });
        Ok(listed)
    }

    /// Reads what is new. Returns whether there was something.
    fn look(&mut self) -> Result<bool, Stop> {
        let listed = self.list()?;
        let before = self.known.present();
        // Files that were rotated before the input existed aren't read, but those that a pattern names are.
        let wanted = Path::new(&self.input.path).file_name().map(|name| name.to_string_lossy().into_owned());
        let reads_all = !self.is_first || wanted.as_deref().is_some_and(has_pattern);
        let is_new = |listed: &Listed| reads_all || Some(&listed.name) == wanted.as_ref();
        let found = self.known.recognize(listed, is_new);
        if self.known.numbered() != self.stored_numbers || !self.has_looked {
            // The numbers must be stored before events have them in their ids.
            self.store()?;
            self.positions.wait_for_replicas(&self.feed.progress)?;
            self.stored_numbers = self.known.numbered();
        }
        for (number, name) in before {
            // An open file can still be read, and others were read to their end at the last look.
            if !self.has_looked && !found.iter().any(|(file, _)| *file == number) {
                let text = format!("{name} was removed while nobody read it: what it got last is missing");
                self.feed.progress.warn(text);
            }
        }
        (self.has_looked, self.is_first) = (true, false);
        let mut has_news = false;
        // Files that are gone can still be read, unless they were cut, and have other lines now.
        let is_cut = |open: &Open| found.iter().any(|(_, listed)| listed.inode == open.inode);
        self.open.retain(|number, open| found.iter().any(|(file, _)| file == number) || !is_cut(open));
        let gone: Vec<_> =
            self.open.keys().copied().filter(|it| !found.iter().any(|(file, _)| file == it)).collect();
        for number in gone {
            has_news |= self.read(number, None)?;
        }
        for (number, listed) in &found {
            let known = self.known.get(*number).expect("it was just recognized");
            let is_read = known.is_left_out || listed.size == known.size;
            if !is_read || self.open.contains_key(number) {
                has_news |= self.read(*number, Some(listed))?;
            }
        }
        if has_news && self.stored.elapsed() >= INTERVAL {
            self.store()?;
        }
        Ok(has_news)
    }

    /// Reads a file up to its present end. Without `listed` it is gone, and nothing more will come.
    fn read(&mut self, number: u64, listed: Option<&Listed>) -> Result<bool, Stop> {
        if self.known.get(number).is_none() {
            // It is among the oldest of very many that are gone.
            self.open.remove(&number);
            return Ok(false);
        }
        // A copy has taken the place of a file that was packed or cut.
        let is_same = |open: &Open| listed.is_none_or(|listed| listed.inode == open.inode);
        let mut open = match (self.open.remove(&number).filter(is_same), listed) {
            (Some(open), _) => open,
            (None, Some(listed)) => self.begin(number, listed)?,
            (None, None) => return Ok(false),
        };
        let result = self.read_on(number, &mut open, listed);
        let known = self.known.get(number).expect("it is being read");
        let is_wrong = matches!(result, Err(Stop::Error(_)));
        if std::mem::replace(&mut known.is_wrong, is_wrong) != is_wrong {
            self.store()?;
        }
        let (has_news, is_done) = result?;
        if !is_done {
            self.open.insert(number, open);
        }
        Ok(has_news)
    }

    /// Opens a file where reading can go on.
    fn begin(&mut self, number: u64, listed: &Listed) -> Result<Open, Stop> {
        let failed =
            |error: io::Error| Stop::Error(format!("cannot read {}: {error}", listed.path.display()));
        let options = reading::options(self.input.form, &self.input.csv, &listed.name);
        let known = self.known.get(number).expect("it was recognized");
        let (name, id) = (listed.path.display().to_string(), format!("{}/{number}", self.id));
        let mut reading = Reading::new(name, Decoder::new(options.clone()), self.input.skip_mistakes);
        (reading.id, reading.published) = (Some(id), known.published);
        let mut file = File::open(&listed.path).map_err(failed)?;
        let offset = known.offset;
        if offset > 0 {
            (reading.decoder, reading.events) = (Decoder::resume(options, known.lines), known.events);
        }
        let source: Box<dyn Read + Send> = if listed.is_packed {
            let mut source = decompress(file).map_err(failed)?.reader;
            io::copy(&mut source.by_ref().take(offset), &mut io::sink()).map_err(failed)?;
            source
        } else {
            file.seek(SeekFrom::Start(offset)).map_err(failed)?;
            Box::new(file)
        };
        let (inode, is_packed) = (listed.inode, listed.is_packed);
        Ok(Open { source, reading, offset, inode, is_packed, changed: Instant::now() })
    }

    /// Returns whether something was new, and whether the file needs no more attention until it changes.
    fn read_on(
        &mut self,
        number: u64,
        open: &mut Open,
        listed: Option<&Listed>,
    ) -> Result<(bool, bool), Stop> {
        let (mut part, mut has_news) = (vec![0; CHUNK_BYTES], false);
        loop {
            let read = match open.source.read(&mut part) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => {
                    let name = listed.map_or_else(|| "a file".to_owned(), |it| it.path.display().to_string());
                    return Err(Stop::Error(format!("cannot read {name}: {error}")));
                }
                Ok(read) => read,
            };
            if read == 0 {
                break;
            }
            (has_news, open.changed) = (true, Instant::now());
            open.offset += read as u64;
            open.reading.decoder.push(Bytes::copy_from_slice(&part[..read]));
            let result = open.reading.publish(&mut self.feed);
            self.remember(number, open, result.is_ok());
            result?;
            if self.stored.elapsed() >= INTERVAL {
                self.store()?;
            }
            if self.feed.progress.is_stopped() {
                return Err(Stop::Asked);
            }
        }
        let is_quiet = open.changed.elapsed() >= QUIET;
        let has_ended = open.is_packed || self.sources.is_local || listed.is_none();
        match (has_ended, is_quiet) {
            (true, _) => open.reading.decoder.finish(),
            (false, true) => open.reading.decoder.flush(),
            (false, false) => open.reading.decoder.idle(),
        }
        let result = open.reading.publish(&mut self.feed);
        self.remember(number, open, result.is_ok());
        result?;
        if let Some(listed) = listed.filter(|_| open.is_packed) {
            self.known.get(number).expect("it is being read").size = listed.size;
        }
        Ok((has_news, has_ended || is_quiet))
    }

    /// Notes how far a file is read.
    fn remember(&mut self, number: u64, open: &Open, is_right: bool) {
        let known = self.known.get(number).expect("it is being read");
        known.published = open.reading.published;
        if !is_right {
            return;
        }
        if let Some((unfinished, lines)) = open.reading.decoder.checkpoint() {
            (known.offset, known.lines) = (open.offset - unfinished as u64, lines);
            known.events = open.reading.events;
        }
        known.size = match (open.is_packed, open.reading.decoder.is_settled()) {
            // The size of a packed file is another one.
            (true, _) => 0,
            (false, true) => open.offset,
            (false, false) => known.offset,
        };
    }
}

fn has_pattern(name: &str) -> bool {
    name.contains(['*', '?', '['])
}
