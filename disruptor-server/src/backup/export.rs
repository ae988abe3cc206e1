//! Turns a running pipeline into backup records.

use std::iter;
use std::ops::Range;

use disruptor_api::backup::{Bounds, Kind, Record, push_item};
use disruptor_api::{Definition, build};
use disruptor_engine::backup::{Events, Part, State};
use disruptor_engine::replica::Batch;
use disruptor_engine::{ConsumeError, Error, Sequence, Stream};

use crate::inputs::{self, POSITIONS_NOTE_PREFIX};
use crate::pipeline::defined_micros;
use crate::pipelines::Hosted;
use crate::{services, stages};

/// The size at which a record of events is complete.
pub(crate) const RECORD_BYTES: usize = 1 << 20;

/// How often the positions of inputs are read again if they change while the end of the stream is read.
const MAX_INPUT_ATTEMPTS: usize = 5;

/// Encoded records. The iterator doesn't keep the pipeline open, so a slow client can't delay a deletion or a
/// change of the definition.
pub(crate) type Records = Box<dyn Iterator<Item = Result<Vec<u8>, ConsumeError>> + Send>;

fn encode(kind: Kind, name: &str, sequence: Sequence, data: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    Record::new(kind, name, sequence, data).encode(&mut bytes);
    bytes
}

fn encode_bounds(bounds: &Bounds) -> Vec<u8> {
    let mut bytes = Vec::new();
    bounds.encode(&mut bytes);
    bytes
}

/// Returns the pipeline's targets, whose events it causes: the pipelines to which its stages publish and, for
/// a service's log, the pipeline of its outputs.
pub(crate) fn targets(definition: &Definition) -> Vec<String> {
    let mut targets: Vec<_> = stages::targets(definition).into_keys().collect();
    if services::is_log(definition) {
        targets.push(services::outputs_name(&definition.name));
    }
    targets
}

/// Whether a consumer's data belongs in a backup. The note `NAME` is stored as the consumer `_note-NAME`.
fn belongs_in_backup(consumer: &str, is_replicated: bool) -> bool {
    match consumer.strip_prefix("_note-") {
        // These notes hold the positions of inputs, which a backup has as `Kind::Input` records instead.
        Some(note) if note.starts_with(POSITIONS_NOTE_PREFIX) => false,
        // These notes hold copies, for a failover, of the progress of the stages that read a service's
        // outputs. The originals are in the outputs' pipeline. A copy may lag, so restoring it would rewind
        // its stage.
        Some(note) if note.starts_with("outputs-") => false,
        // The builds of a service's servers say nothing about the servers that restore it.
        Some("builds") => false,
        Some(_) => true,
        None => {
            // Every real consumer is copied, except the one with which the cluster replicates the stream.
            let is_replicator = is_replicated && consumer == disruptor_cluster::replication::REPLICATE;
            !is_replicator
        }
    }
}

/// Returns the record for a part of a stream's state, if that part belongs in a backup.
fn encode_part(part: Part, is_replicated: bool) -> Option<Vec<u8>> {
    match part {
        Part::State(state) if belongs_in_backup(&state.consumer, is_replicated) => {
            Some(encode(Kind::State, &state.consumer, state.next, &state.bytes))
        }
        Part::Progress(progress) if belongs_in_backup(&progress.consumer, is_replicated) => {
            Some(encode(Kind::Position, &progress.consumer, progress.position, &progress.outcomes))
        }
        Part::State(_) | Part::Progress(_) => None,
        Part::Timer(sequence, stored) => Some(encode(Kind::Timer, "", sequence, &stored)),
        _ => unreachable!("the server knows every part of its engine's state"),
    }
}

fn unreadable(hosted: &Hosted, error: std::io::Error) -> Error {
    Error::Io { action: "back up", path: hosted.pipeline.directory().to_owned(), error }
}

/// Returns the first part of a backup, as records: the stream's bounds, the definition, the stream's
/// snapshots, positions and timers, and then the same bounds again.
pub(crate) fn state(hosted: &Hosted, identity: Bounds) -> Result<Records, Error> {
    let definition = hosted.pipeline.spec();
    let stream = hosted.pipeline.stream();
    // Release 63fbeac kept the settlements of dead letters in a file, which a backup doesn't include.
    hosted.settlements.copy_old_file_to_notes().map_err(|error| unreadable(hosted, error))?;
    let definition_text = stages::to_stored(definition).map_err(|error| unreadable(hosted, error.into()))?;
    let state = State::of(stream)?;
    let bounds = build!(Bounds { first: state.first_sequence(), next: stream.committed(), ..identity });
    let head = [encode_bounds(&bounds), encode(Kind::Definition, "", 0, definition_text.as_bytes())].concat();
    let is_replicated = definition.is_replicated();
    let parts = state.filter_map(move |part| match part {
        Ok(part) => encode_part(part, is_replicated).map(Ok),
        Err(error) => Some(Err(error.into())),
    });
    // The last record tells the client that the response is complete.
    let trailer = encode_bounds(&bounds);
    Ok(Box::new(iter::once(Ok(head)).chain(parts).chain([Ok(trailer)])))
}

/// What a request does to the pause of a service's channels. The pause keeps their messages out of the
/// service's log, so that a backup's copies of several services fit together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChannelPause {
    Unchanged,
    Begin,
    /// Ends the pause. The sequence is where the log ended when the pause began.
    End(Sequence),
}

/// Returns the last part of a backup, as records: the position of each input, and then the bounds at which
/// the backup ends.
pub(crate) fn end(hosted: &Hosted, identity: Bounds, pause: ChannelPause) -> Result<Records, Error> {
    let pipeline = &hosted.pipeline;
    let stream = hosted.pipeline.stream();
    if let (Some(service), ChannelPause::Begin) = (pipeline.service(), pause) {
        service.backend.hold_channels(stream);
    }
    // Count the dead letters before reading `next`, so that none of them refers to an event beyond `next`.
    let dead_letters = stream.dead_letter_count()?;
    let (inputs, next) = read_inputs_and_end(hosted)?;
    let input_records = inputs.into_iter().map(|(name, text)| encode(Kind::Input, &name, 0, &text));
    let expired = Some(stream.expired_sequence()?);
    let defined_micros = defined_micros(pipeline.directory());
    let mut bounds = build!(Bounds { next, dead_letters, expired, defined_micros, ..identity });
    if let (Some(service), ChannelPause::End(paused_at)) = (pipeline.service(), pause) {
        // The pause may have timed out early. So report whether a channel has written to the log meanwhile.
        let released = service.backend.release_channels(stream, paused_at..next);
        let stood_still = released.map_err(|failure| unreadable(hosted, std::io::Error::other(failure)))?;
        bounds.channels_moved = !stood_still;
    }
    Ok(Box::new(input_records.chain([encode_bounds(&bounds)]).map(Ok)))
}

/// The name and the stored position of each input.
type InputPositions = Vec<(String, Vec<u8>)>;

/// Returns the positions of the pipeline's inputs, and the end of its committed events.
fn read_inputs_and_end(hosted: &Hosted) -> Result<(InputPositions, Sequence), Error> {
    let stream = hosted.pipeline.stream();
    let mut inputs = read_inputs(hosted)?;
    let mut end = stream.committed();
    // An input can add a new file to its positions, and publish the file's events, between the two reads
    // above. The backup would have those events but not the file's position, so the restored input would
    // publish them again. So repeat until the positions stay the same, or the attempts run out.
    for _ in 0..MAX_INPUT_ATTEMPTS {
        let reread = read_inputs(hosted)?;
        if reread == inputs {
            break;
        }
        inputs = reread;
        end = stream.committed();
    }
    Ok((inputs, end))
}

fn read_inputs(hosted: &Hosted) -> Result<InputPositions, Error> {
    let pipeline = &hosted.pipeline;
    let stored = inputs::export_positions(pipeline.directory(), pipeline.spec(), pipeline.stream());
    stored.map_err(|error| unreadable(hosted, error))
}

/// Which events a client asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wanted {
    /// Whether the client asks for the dead letters instead of the stream's events.
    pub(crate) wants_dead_letters: bool,
    /// The sequence and the CRC-32C of the last event that the client has.
    pub(crate) last_received: Option<(Sequence, u32)>,
    pub(crate) to: Option<Sequence>,
}

/// Where the events for a client start.
struct Start {
    first: Sequence,
    /// Whether `first` follows the client's last event.
    continues: bool,
    /// Reads from `first` on.
    events: Events,
}

impl Wanted {
    /// Returns the sequences of the committed events, or dead letters, that the stream still has. If the
    /// client has set the limit `self.to`, the range includes only sequences below that limit.
    fn available_range(self, stream: &Stream) -> Result<Range<Sequence>, ConsumeError> {
        let (oldest, committed) = if self.wants_dead_letters {
            (0, stream.dead_letter_count()?)
        } else {
            (stream.first_sequence()?, stream.committed())
        };
        // `clamp` panics if its upper bound is below its lower one.
        let end = self.to.map_or(committed, |to| to.clamp(oldest, committed.max(oldest)));
        Ok(oldest..end)
    }

    /// Opens a reader for the events in `range`. The reader starts after the client's last event if the
    /// stream has that event, and otherwise at `range.start`.
    fn open_at_start(
        self,
        stream: &Stream,
        range: Range<Sequence>,
        buffer: &mut Batch,
    ) -> Result<Start, ConsumeError> {
        if let Some((last, checksum)) = self.last_received
            && range.contains(&last)
        {
            let mut events = self.open(stream, last..range.end)?;
            // After a failover, `last` may name another event, so compare the checksums. A read of one byte
            // takes exactly one event, which moves `events` on to `last + 1`.
            if events.read(buffer, 1)? && crc32c::crc32c(buffer.bytes()) == checksum {
                return Ok(Start { first: last + 1, continues: true, events });
            }
        }
        Ok(Start { first: range.start, continues: false, events: self.open(stream, range)? })
    }

    fn open(self, stream: &Stream, range: Range<Sequence>) -> Result<Events, Error> {
        if self.wants_dead_letters {
            Events::dead_letters(stream, range)
        } else {
            Ok(Events::of(stream, range))
        }
    }
}

/// Returns the `wanted` events as records, after a first record with their bounds.
///
/// If the stream has the client's last event, with the same checksum, the events continue after that one.
/// Otherwise they start at the oldest retained event.
pub(crate) fn events(stream: &Stream, identity: Bounds, wanted: Wanted) -> Result<Records, ConsumeError> {
    let kind = if wanted.wants_dead_letters { Kind::DeadLetters } else { Kind::Events };
    let range = wanted.available_range(stream)?;
    let end = range.end;
    let mut batch = Batch::default();
    let Start { first, continues, mut events } = wanted.open_at_start(stream, range, &mut batch)?;
    let head = encode_bounds(&build!(Bounds { first, next: end, continues, ..identity }));
    let records = iter::from_fn(move || read_record(&mut events, &mut batch, kind).transpose());
    Ok(Box::new(iter::once(Ok(head)).chain(records)))
}

fn read_record(events: &mut Events, batch: &mut Batch, kind: Kind) -> Result<Option<Vec<u8>>, ConsumeError> {
    if !events.read(batch, RECORD_BYTES)? {
        return Ok(None);
    }
    // `push_item` puts a length of 4 bytes before each event.
    let mut data = Vec::with_capacity(batch.size() + 4 * batch.ends().len());
    for event in (batch.first()..batch.end()).filter_map(|sequence| batch.get(sequence)) {
        push_item(&mut data, event);
    }
    Ok(Some(encode(kind, "", batch.first(), &data)))
}
