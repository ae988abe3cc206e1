//! Tracks which dead letters are settled.
//!
//! The dead letters themselves are never changed. Instead, each settled dead letter has a line in the
//! stream's notes, which are replicated to standbys. A line is `SCOPE EVENT RESULT`. The scope says which of
//! the event's letters are settled, as in the table below. `EVENT` is the event's sequence. `RESULT` is the
//! event's new sequence if it was resent, its own sequence if it was retried in its group, or `-` if it was
//! dismissed. The lines don't use the dead letter's number, because numbers may differ between servers.
//!
//! After a truncation or a failover, another event may fail with the same sequence. Each line therefore
//! follows a line with `@` and the event's time. Releases up to 63fbeac skip that line and didn't write it,
//! so a line without a time is about the first event that failed with its sequence.
//!
//! | scope | settles the event's letters |
//! |---|---|
//! | `STAGE/HASH` | of this stage with this reason: a stage that is added again may fail differently |
//! | `STAGE` | of this stage; releases up to 63fbeac wrote this |
//! | `*` | of all stages; releases up to c84ff104 wrote this |
//!
//! Releases up to 63fbeac wrote a file called `settled` next to the stream. That file identifies a dead
//! letter by its number instead of by stage and event.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::io::{self, ErrorKind, Read};
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use disruptor_engine::memory::{Reservation, Use};
use disruptor_engine::{DeadLetter, DeadLetters, Error, Sequence, Stream};
use sha2::{Digest, Sha256};

use crate::util::lock;

/// The number of notes across which the lines are sharded by event. Each change rewrites a whole note.
const NOTES: usize = 64;

/// The approximate memory that [`Settlements`] needs for each open dead letter, and for each settled one.
const OPEN_LETTER_BYTES: usize = 256;
const SETTLED_LETTER_BYTES: usize = 160;

/// The scope that covers all dead letters of an event.
const ALL_STAGES: &str = "*";

/// Returns the scope that covers only this dead letter: `STAGE/HASH`, with 32 bits of its reason's hash.
pub(crate) fn scope(letter: &DeadLetter<'_>) -> String {
    let hash = Sha256::digest(letter.reason);
    format!("{}/{:08x}", letter.consumer, u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]))
}

/// Names the event of a dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EventId {
    pub(crate) sequence: Sequence,
    /// Nanoseconds since 1970.
    pub(crate) time: u64,
}

impl EventId {
    pub(crate) fn of(letter: &DeadLetter<'_>) -> Self {
        Self { sequence: letter.event.sequence, time: letter.event.time_nanos() }
    }
}

/// The event that a line names. A note's lines are sorted by these fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    sequence: Sequence,
    /// `None` in the line of release 63fbeac.
    time: Option<u64>,
}

/// A dead letter that isn't settled.
#[derive(Debug)]
struct OpenLetter {
    scope: String,
    /// The time of its event.
    time: u64,
    number: Sequence,
}

/// A summary, with the numbers of the oldest and the newest letter that it describes.
#[derive(Debug)]
struct Summary {
    oldest: Sequence,
    newest: Sequence,
    letters: OpenLetters,
}

/// File systems round modification times down by at most this much.
const FILE_TIME_PRECISION: Duration = Duration::from_secs(2);

/// The unsettled dead letters of a pipeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OpenLetters {
    pub(crate) count: u64,
    /// When the oldest unsettled dead letter was created.
    pub(crate) since: SystemTime,
    /// The stage and the reason of the newest unsettled dead letter.
    pub(crate) last: (String, String),
}

/// How a dead letter was settled. Until then, it is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Settlement {
    /// Its event was published again, or retried in its group, with this sequence.
    Sent(Sequence),
    /// It was dismissed without being resent.
    Dismissed,
}

impl Settlement {
    fn parse(text: &str) -> Option<Self> {
        if text == "-" { Some(Self::Dismissed) } else { text.parse().ok().map(Self::Sent) }
    }
}

/// Reads a pipeline's settlements from its stream on demand, and keeps them in memory.
#[derive(Debug)]
pub(crate) struct SettlementCache {
    stream: Stream,
    settlements: Mutex<Option<Settlements>>,
}

/// Values by scope and event.
type ByEvent<T> = BTreeMap<String, BTreeMap<Subject, T>>;

/// The settlements that have been read so far.
#[derive(Debug, Default)]
pub(crate) struct Settlements {
    notes: Vec<Note>,
    /// The time of the first event that failed with each sequence.
    first_times: BTreeMap<Sequence, u64>,
    /// The letters that aren't settled, by their event's sequence.
    open: BTreeMap<Sequence, Vec<OpenLetter>>,
    /// The numbers of the letters in `open`.
    open_numbers: BTreeSet<Sequence>,
    /// The last summary.
    summary: Option<Summary>,
    /// How many dead letters have been read. Their numbers start at 0, so this is the next one's number.
    read_count: Sequence,
    memory: Option<Reservation>,
}

#[derive(Clone, Debug, Default)]
struct Note {
    /// The note's content in the stream when it was last read.
    stored: Vec<u8>,
    /// The note's version in the stream at that time.
    version: Option<u64>,
    settlements: ByEvent<Settlement>,
    /// Whether this note may contain settlements from an earlier version's file that aren't saved in the
    /// stream yet.
    has_unsaved_from_file: bool,
}

fn note_index(event: Sequence) -> usize {
    event.unsigned_abs() as usize % NOTES
}

fn note_name(index: usize) -> String {
    format!("settled-{index}")
}

/// Appends the line for a settlement to `text`. If the event's time is known, a line `@TIME` comes first.
fn write_line(text: &mut String, scope: &str, subject: Subject, settlement: Settlement) {
    let Subject { sequence, time } = subject;
    if let Some(time) = time {
        let _ = writeln!(text, "@{time}");
    }
    let _ = match settlement {
        Settlement::Sent(resent_as) => writeln!(text, "{scope} {sequence} {resent_as}"),
        Settlement::Dismissed => writeln!(text, "{scope} {sequence} -"),
    };
}

/// Parses a line of the form `SCOPE SEQUENCE SETTLEMENT`. Returns `None` for any other line.
fn parse_settlement_line(line: &str) -> Option<(&str, Sequence, Settlement)> {
    let words: Vec<&str> = line.split(' ').collect();
    let [scope, sequence, settlement] = words[..] else { return None };
    Some((scope, sequence.parse().ok()?, Settlement::parse(settlement)?))
}

/// Whether a settlement for `scope` applies to a dead letter whose own scope is `letter_scope`.
fn covers(scope: &str, letter_scope: &str) -> bool {
    scope == ALL_STAGES || scope == letter_scope || scope == stage_of(letter_scope)
}

pub(crate) fn stage_of(scope: &str) -> &str {
    scope.split_once('/').map_or(scope, |(stage, _hash)| stage)
}

impl Note {
    /// Appends `new_lines` to this note's text, `self.stored`, and saves the text in the stream. `index` is
    /// this note's number. Each new settlement must be both in `new_lines` and in `self.settlements`.
    fn save(&mut self, stream: &Stream, index: usize, new_lines: &str) -> io::Result<()> {
        if self.has_unsaved_from_file {
            // Some settlements were imported from a file that release 63fbeac wrote, and may be missing in
            // `stored`. So rebuild the whole text from `self.settlements`, which covers `new_lines` too.
            self.stored = self.all_lines().into_bytes();
            self.has_unsaved_from_file = false;
        } else {
            self.stored.extend(new_lines.as_bytes());
        }
        stream.save_note(&note_name(index), &self.stored).map_err(io::Error::other)
    }

    /// Returns the lines for all settlements of this note.
    fn all_lines(&self) -> String {
        let mut text = String::new();
        for (scope, events) in &self.settlements {
            for (subject, settlement) in events {
                write_line(&mut text, scope, *subject, *settlement);
            }
        }
        text
    }
}

/// The content of the file `settled`, which releases up to 63fbeac wrote.
struct OldFile {
    /// The settlements, by the number of their dead letter.
    by_number: BTreeMap<Sequence, Settlement>,
    written_at_latest: SystemTime,
}

impl OldFile {
    fn read(file: &mut std::fs::File) -> io::Result<Self> {
        let written_at_latest = file.metadata()?.modified()? + FILE_TIME_PRECISION;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let by_number = text.split_inclusive('\n').filter_map(Self::parse_line).collect();
        Ok(Self { by_number, written_at_latest })
    }

    /// Parses a line of the form `NUMBER SETTLEMENT\n`, where `NUMBER` is the number of a dead letter.
    fn parse_line(line: &str) -> Option<(Sequence, Settlement)> {
        // Ignore a line without a newline, which a crash has cut short. Its dead letter then counts as not
        // settled. That is harmless, because resending the letter doesn't publish a duplicate.
        let complete = line.strip_suffix('\n')?;
        let (number, settlement) = complete.split_once(' ')?;
        Some((number.parse().ok()?, Settlement::parse(settlement)?))
    }

    /// Returns the settlement that this file records for a dead letter, if any.
    fn find(&self, letter: &DeadLetter<'_>) -> Option<Settlement> {
        if letter.time > self.written_at_latest {
            // The letter is newer than the file, so any entry with its number is about another letter. That
            // can happen because dead letters get new numbers when a replica is replaced.
            return None;
        }
        self.by_number.get(&letter.number).copied()
    }
}

impl Settlements {
    /// Loads only the settlements from the file at `path`, in which releases up to 63fbeac stored them. If
    /// the file doesn't exist, the result has no settlements.
    fn from_file(path: &Path, letters: &DeadLetters) -> io::Result<Self> {
        let mut settlements = Self { notes: vec![Note::default(); NOTES], ..Self::default() };
        let mut file = match std::fs::File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(settlements),
            file => file?,
        };
        let old_file = OldFile::read(&mut file)?;
        // The file has only the number of each dead letter. Read all letters to get their stages and events.
        let add = |letter: &DeadLetter<'_>| {
            let Some(settlement) = old_file.find(letter) else { return };
            let sequence = letter.event.sequence;
            settlements.add(letter.consumer, Subject { sequence, time: None }, settlement);
            settlements.notes[note_index(sequence)].has_unsaved_from_file = true;
        };
        letters.read(0, add).map_err(io::Error::other)?;
        Ok(settlements)
    }

    /// Returns what was done about a letter, if anything. If several settlements apply, the first of these
    /// wins:
    ///
    /// 1. A resend of this letter.
    /// 2. A settlement of its event for all stages.
    /// 3. A dismissal of this letter.
    pub(crate) fn find(&self, letter: &DeadLetter<'_>) -> Option<Settlement> {
        // Releases up to 63fbeac used the name of the stage as the scope.
        let own = self
            .find_in_scope(&scope(letter), letter)
            .or_else(|| self.find_in_scope(letter.consumer, letter));
        if matches!(own, Some(Settlement::Sent(_))) {
            return own;
        }
        self.find_in_scope(ALL_STAGES, letter).or(own)
    }

    /// Returns the scopes of an event's open letters.
    pub(crate) fn open_scopes(&self, event: EventId) -> Vec<String> {
        let letters = self.open.get(&event.sequence).into_iter().flatten();
        letters.filter(|letter| letter.time == event.time).map(|letter| letter.scope.clone()).collect()
    }

    /// Returns the numbers of the letters that aren't settled.
    pub(crate) fn open_numbers(&self) -> &BTreeSet<Sequence> {
        &self.open_numbers
    }

    /// Returns the settlement that was recorded under `scope` for the event of `letter`.
    fn find_in_scope(&self, scope: &str, letter: &DeadLetter<'_>) -> Option<Settlement> {
        let EventId { sequence, time } = EventId::of(letter);
        let settlements = self.notes[note_index(sequence)].settlements.get(scope)?;
        if let Some(settlement) = settlements.get(&Subject { sequence, time: Some(time) }) {
            return Some(*settlement);
        }
        // A settlement without a time applies only to the first event that failed with this sequence.
        let is_first_event = self.first_times.get(&sequence) == Some(&time);
        if is_first_event { settlements.get(&Subject { sequence, time: None }).copied() } else { None }
    }

    /// Records a settlement in memory, and removes the letters that it covers from the open letters.
    fn add(&mut self, scope: &str, subject: Subject, settlement: Settlement) {
        let note = &mut self.notes[note_index(subject.sequence)];
        let settlements = note.settlements.entry(scope.to_owned()).or_default();
        // A dismissed dead letter can still be resent, but a resent letter can't be dismissed.
        if matches!(settlement, Settlement::Sent(_)) || !settlements.contains_key(&subject) {
            settlements.insert(subject, settlement);
        }
        self.remove_open_letters(scope, subject);
    }

    /// Removes the dead letters that a settlement covers from `open`. `subject` is the settlement's event,
    /// and `scope` selects among that event's letters.
    fn remove_open_letters(&mut self, scope: &str, subject: Subject) {
        let Subject { sequence, time } = subject;
        // A settlement without a time applies only to the first event that failed with this sequence.
        let event_time = time.or(self.first_times.get(&sequence).copied());
        let Some(open) = self.open.get_mut(&sequence) else { return };
        let is_settled =
            |letter: &mut OpenLetter| covers(scope, &letter.scope) && event_time == Some(letter.time);
        for letter in open.extract_if(.., is_settled) {
            self.open_numbers.remove(&letter.number);
        }
        if open.is_empty() {
            self.open.remove(&sequence);
        }
    }

    /// Records the settlements of each note that has changed in the stream since it was last read.
    fn read_changed_notes(&mut self, stream: &Stream) -> io::Result<()> {
        for index in 0..NOTES {
            let version = stream.note_version(&note_name(index));
            if self.notes[index].version == Some(version) {
                continue;
            }
            let stored = stream.note(&note_name(index)).map_err(io::Error::other)?.unwrap_or_default();
            // A note usually changes only by having lines appended. In that case, parse only the new lines.
            let already_parsed = self.notes[index].stored.as_slice();
            let unparsed = stored.strip_prefix(already_parsed).unwrap_or(&stored);
            self.add_lines(&String::from_utf8_lossy(unparsed));
            self.notes[index].stored = stored;
            self.notes[index].version = Some(version);
        }
        Ok(())
    }

    /// Records the settlements in the lines of a note.
    fn add_lines(&mut self, text: &str) {
        let mut previous_line = "";
        for line in text.lines() {
            if let Some((scope, sequence, settlement)) = parse_settlement_line(line) {
                // The event's time is in the line before, unless release 63fbeac wrote the settlement.
                let time = previous_line.strip_prefix('@').and_then(|time| time.parse().ok());
                self.add(scope, Subject { sequence, time }, settlement);
            }
            previous_line = line;
        }
    }

    /// Reads the new dead letters, and adds those that aren't settled to `open`.
    fn read_new_letters(&mut self, letters: &DeadLetters) -> io::Result<()> {
        if self.read_count == letters.len() as Sequence {
            return Ok(());
        }
        let read = letters.read(self.read_count, |letter| {
            self.read_count = letter.number + 1;
            let EventId { sequence, time } = EventId::of(letter);
            // Releases up to 63fbeac stored settlements without the event's time. `find` matches those
            // through `first_times`, so update it first.
            self.first_times.entry(sequence).or_insert(time);
            if self.find(letter).is_none() {
                let open = OpenLetter { scope: scope(letter), time, number: letter.number };
                self.open.entry(sequence).or_default().push(open);
                self.open_numbers.insert(letter.number);
            }
        });
        read.map_err(io::Error::other)
    }

    /// Counts the memory that this cache uses for dead letters against the stream's budget. Once the budget
    /// is exhausted, the stages and groups stop adding dead letters.
    fn charge_memory(&mut self, stream: &Stream) {
        let open = self.open_numbers.len();
        let settled = self.read_count as usize - open;
        let memory = self.memory.get_or_insert_with(|| stream.memory().empty(Use::Outcomes));
        memory.resize(open * OPEN_LETTER_BYTES + settled * SETTLED_LETTER_BYTES);
    }

    /// Returns a summary of the unsettled dead letters, or `None` if there are none.
    fn summarize(&mut self, letters: &DeadLetters) -> io::Result<Option<OpenLetters>> {
        let open = &self.open_numbers;
        let count = open.len() as u64;
        let (Some(&oldest), Some(&newest)) = (open.first(), open.last()) else { return Ok(None) };
        // The summary is cached, because building it reads the oldest and the newest open letter. Letters
        // between those two may have been settled since, so the cached count isn't used.
        if let Some(cached) = &self.summary
            && cached.oldest == oldest
            && cached.newest == newest
        {
            return Ok(Some(OpenLetters { count, ..cached.letters.clone() }));
        }
        let since = read_letter(letters, oldest, |letter| letter.time)?;
        let last =
            read_letter(letters, newest, |letter| (letter.consumer.to_owned(), letter.reason.to_owned()))?;
        let summary = OpenLetters { count, since, last };
        self.summary = Some(Summary { oldest, newest, letters: summary.clone() });
        Ok(Some(summary))
    }
}

/// Returns the dead letters of a stream, or `None` if no stage has ever dead-lettered an event. Opening the
/// dead letters costs memory and a thread.
pub(crate) fn dead_letters(stream: &Stream) -> Result<Option<DeadLetters>, Error> {
    let path = stream.directory().join("dead");
    let exists = path.try_exists().map_err(|error| Error::Io { action: "find", path, error })?;
    if exists { stream.dead_letters().map(Some) } else { Ok(None) }
}

/// Calls `take` for a dead letter that must exist.
fn read_letter<T>(
    letters: &DeadLetters,
    number: Sequence,
    take: impl FnOnce(&DeadLetter<'_>) -> T,
) -> io::Result<T> {
    let found = letters.get(number, take).map_err(io::Error::other)?;
    found.ok_or_else(|| io::Error::other(format!("the dead letter {number} is missing")))
}

impl SettlementCache {
    pub(crate) fn new(stream: &Stream) -> Self {
        Self { stream: stream.clone(), settlements: Mutex::default() }
    }

    /// Locks the cached settlements, brings them up to date, and charges their memory to the stream's budget.
    /// The returned guard always holds `Some`.
    fn lock_and_refresh(&self, letters: &DeadLetters) -> io::Result<MutexGuard<'_, Option<Settlements>>> {
        let mut guard = lock(&self.settlements);
        let settlements = match &mut *guard {
            Some(settlements) => settlements,
            empty_cache => {
                // Begin with the settlements that release 63fbeac has stored in a file.
                let path = self.stream.directory().with_file_name("settled");
                empty_cache.insert(Settlements::from_file(&path, letters)?)
            }
        };
        settlements.read_changed_notes(&self.stream)?;
        settlements.read_new_letters(letters)?;
        settlements.charge_memory(&self.stream);
        Ok(guard)
    }

    /// Calls `read` with the current settlements.
    pub(crate) fn with_current<T>(
        &self,
        letters: &DeadLetters,
        read: impl FnOnce(&Settlements) -> T,
    ) -> io::Result<T> {
        Ok(read(self.lock_and_refresh(letters)?.as_ref().expect("it was just read")))
    }

    /// Records that dead letters of `event` were resent or dismissed, and saves that in the stream. An event
    /// can have several dead letters, and `scopes` selects which of them are settled.
    pub(crate) fn settle(
        &self,
        letters: &DeadLetters,
        scopes: &[&str],
        event: EventId,
        settlement: Settlement,
    ) -> io::Result<()> {
        let mut guard = self.lock_and_refresh(letters)?;
        let settlements = guard.as_mut().expect("it was just read");
        let index = note_index(event.sequence);
        let subject = Subject { sequence: event.sequence, time: Some(event.time) };
        let mut lines = String::new();
        for scope in scopes {
            settlements.add(scope, subject, settlement);
            write_line(&mut lines, scope, subject, settlement);
        }
        let saved = settlements.notes[index].save(&self.stream, index, &lines);
        if saved.is_err() {
            // The cache has a settlement that wasn't saved. Drop the cache, so that the next call reloads it
            // from the stream.
            *guard = None;
        }
        saved
    }

    /// Copies the settlements that release 63fbeac has stored in a local file into the stream's notes. Only a
    /// leader can write notes.
    pub(crate) fn copy_old_file_to_notes(&self) -> io::Result<()> {
        let Some(letters) = dead_letters(&self.stream).map_err(io::Error::other)? else { return Ok(()) };
        let mut guard = self.lock_and_refresh(&letters)?;
        let settlements = guard.as_mut().expect("it was just read");
        for (index, note) in settlements.notes.iter_mut().enumerate() {
            // `lock_and_refresh` reads the old file when it fills the cache, and flags the affected notes.
            // While the flag is set, `save` writes all of the note's settlements.
            if note.has_unsaved_from_file
                && let Err(error) = note.save(&self.stream, index, "")
            {
                // `save` clears the flag even if it fails. Drop the cache, so that the next call reads the
                // old file again and restores the flag.
                *guard = None;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns a summary of the unsettled dead letters. Returns `None` if there are none, or if the dead
    /// letters are still locked by an earlier instance of the pipeline.
    pub(crate) fn open_letters(&self) -> io::Result<Option<OpenLetters>> {
        let letters = match dead_letters(&self.stream) {
            Ok(Some(letters)) => letters,
            // After the pipeline was reopened, a request may still hold its earlier instance, which keeps the
            // journal of the dead letters locked.
            Ok(None) | Err(Error::Journal(disruptor_journal::Error::Locked { .. })) => return Ok(None),
            Err(error) => return Err(io::Error::other(error)),
        };
        self.lock_and_refresh(&letters)?.as_mut().expect("it was just read").summarize(&letters)
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use disruptor_engine::Start;

    use super::*;

    /// Returns a stream in which `notify` has dead-lettered events 1 to 4. The dead letters are numbered 0 to
    /// 3.
    fn stream_with_letters(directory: &Path) -> (Stream, DeadLetters) {
        let stream = Stream::open(directory.join("stream")).expect("opened");
        let mut consumer = stream.named("notify", Start::First).expect("a consumer");
        for event in 0..5 {
            stream.publisher().publish("{}").expect("published").wait().expect("committed");
            consumer.next().expect("an event");
            if event > 0 {
                consumer.give_up("no").expect("a letter");
            }
        }
        let letters = stream.dead_letters().expect("opened");
        (stream, letters)
    }

    fn all(cache: &SettlementCache, letters: &DeadLetters) -> [Option<Settlement>; 4] {
        let find = |settlements: &Settlements, number| {
            letters.get(number, |letter| settlements.find(letter)).expect("read")?
        };
        cache
            .with_current(letters, |settlements| [0, 1, 2, 3].map(|number| find(settlements, number)))
            .expect("read")
    }

    #[test]
    fn the_file_of_an_earlier_version_counts_without_its_cut_line_and_gets_into_the_notes() {
        let scratch = tempfile::tempdir().expect("a directory");
        let (stream, letters) = stream_with_letters(scratch.path());
        let file = scratch.path().join("settled");
        std::fs::write(&file, "0 41\n2 -\n1 4").expect("written");
        let cache = SettlementCache::new(&stream);
        let event = letters.get(3, EventId::of).expect("read").expect("a letter");
        cache.settle(&letters, &["notify"], event, Settlement::Sent(42)).expect("saved");
        cache.settle(&letters, &["notify"], event, Settlement::Dismissed).expect("saved");
        let expected =
            [Some(Settlement::Sent(41)), None, Some(Settlement::Dismissed), Some(Settlement::Sent(42))];
        assert_eq!(all(&cache, &letters), expected);
        assert_eq!(cache.open_letters().expect("read").map(|open| open.count), Some(1));
        cache.copy_old_file_to_notes().expect("saved");
        std::fs::remove_file(file).expect("removed");
        assert_eq!(all(&SettlementCache::new(&stream), &letters), expected);
    }

    #[test]
    fn a_line_of_an_earlier_version_settles_only_the_first_event_with_its_sequence() {
        let scratch = tempfile::tempdir().expect("a directory");
        let (stream, letters) = stream_with_letters(scratch.path());
        stream.save_note(&note_name(4), b"* 4 -\n").expect("saved");
        let directory = stream.directory().to_owned();
        let note = stream.note(&note_name(4)).expect("read");
        drop((stream, letters));
        let plan = disruptor_journal::tools::Truncation::plan(&directory.join("journal"), Some(4));
        plan.expect("planned").apply().expect("truncated");
        let stream = Stream::open(directory).expect("opened");
        stream.save_note(&note_name(4), &note.expect("saved")).expect("saved");
        stream.publisher().publish("{}").expect("published").wait().expect("committed");
        let mut consumer = stream.named("notify", Start::First).expect("a consumer");
        consumer.next().expect("an event");
        consumer.give_up("no").expect("a letter");
        let letters = stream.dead_letters().expect("opened");
        let open = SettlementCache::new(&stream)
            .with_current(&letters, |settlements| settlements.open_numbers().clone())
            .expect("read");
        assert_eq!(open, [0, 1, 2, 4].into());
    }

    #[test]
    fn a_file_that_is_older_than_the_letters_settles_none() {
        let scratch = tempfile::tempdir().expect("a directory");
        let (stream, letters) = stream_with_letters(scratch.path());
        let path = scratch.path().join("settled");
        std::fs::write(&path, "0 41\n").expect("written");
        let file = std::fs::File::options().write(true).open(path).expect("opened");
        file.set_modified(UNIX_EPOCH).expect("changed");
        assert_eq!(all(&SettlementCache::new(&stream), &letters), [None; 4]);
    }
}
