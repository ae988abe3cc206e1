//! The stored format of a snapshot. `docs/reference/formats.md` specifies it.

use disruptor_engine::fields::{Fields, put_bytes};
use disruptor_journal::Sequence;

use crate::base::failure::{Failure, FailureKind};
use crate::base::identity::{Caller, Identity};
use crate::channels::SavedChannels;
use crate::sessions::Sessions;
use crate::stored::cause::Cause;
use crate::stored::cursor::Cursor;
use crate::stored::hashes;
use crate::stored::manifest::Manifest;
use crate::stored::outputs::Produced;
use crate::stored::replies::Replies;

const FORMAT: u32 = 1;
/// The format of a snapshot that has channels. A build without channels rejects this number. Under `FORMAT`,
/// it would ignore the part with the channels, and lose their messages.
const FORMAT_WITH_CHANNELS: u32 = 2;
const NO_SESSION: u64 = u64::MAX;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Snapshot {
    pub(crate) cursor: Cursor,
    pub(crate) produced: Produced,
    pub(crate) replies: Replies,
    pub(crate) states: Vec<Saved>,
    /// The manifest under which the states were saved. Older builds neither write nor read it and the
    /// samples.
    pub(crate) manifest: Option<Manifest>,
    pub(crate) samples: Vec<Sample>,
    /// The encoded [clients](crate::calls::clients::Clients). It is empty if an older build wrote the
    /// snapshot.
    pub(crate) clients: Vec<u8>,
    /// The identity of the next entry, if that continues the calls of a client.
    pub(crate) inherited: Identity,
    /// The encoded [sessions](crate::sessions::Sessions).
    pub(crate) sessions: Vec<u8>,
    pub(crate) channels: SavedChannels,
}

/// The ids, timers and state of one worker. A stage's workers are stored in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Saved {
    /// The stage's [id](crate::stored::manifest::Stage::id).
    pub(crate) stage: String,
    pub(crate) bytes: Vec<u8>,
}

/// An input, and the id and the worker of each shard that it reaches. A later build routes the input again,
/// to notice if it computes other shard keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sample {
    pub(crate) input: Vec<u8>,
    pub(crate) workers: Vec<(String, u32)>,
}

impl Sample {
    fn encode(&self, into: &mut Vec<u8>) {
        put_bytes(into, &self.input);
        into.extend((self.workers.len() as u64).to_le_bytes());
        for (stage, worker) in &self.workers {
            put_bytes(into, stage.as_bytes());
            into.extend(worker.to_le_bytes());
        }
    }

    fn decode(fields: &mut Fields<'_>) -> Option<Self> {
        let input = fields.bytes()?.to_vec();
        let mut workers = Vec::new();
        for _ in 0..fields.u64()? {
            workers.push((decode_text(fields)?, fields.u32()?));
        }
        Some(Self { input, workers })
    }
}

/// Orders snapshots from old to new. A rebuild or a reshard can write a second one at the same sequence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Recency {
    pub(crate) next: Sequence,
    /// That of the snapshot's manifest.
    pub(crate) generation: u64,
}

/// The fields with which a snapshot begins.
pub(crate) struct Head<'a> {
    pub(crate) cursor: Cursor,
    produced: Produced,
    rest: Fields<'a>,
}

/// The optional parts of a snapshot, in the order in which they are stored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    /// The manifest and the samples.
    Manifest,
    Clients,
    /// The inherited identity and the sessions.
    Sessions,
    Channels,
}

impl Snapshot {
    /// Returns what a run starts from if it has no stored snapshot: the start of the log, without states.
    pub(crate) fn empty() -> Self {
        Self {
            cursor: Cursor::START,
            produced: Produced::NONE,
            replies: Replies::default(),
            states: Vec::new(),
            manifest: None,
            samples: Vec::new(),
            clients: Vec::new(),
            inherited: Identity::default(),
            sessions: Vec::new(),
            channels: SavedChannels::default(),
        }
    }

    /// Creates a snapshot without samples, clients, sessions or channels.
    pub(crate) fn new(
        cursor: Cursor,
        produced: Produced,
        replies: Replies,
        mut states: Vec<Saved>,
        manifest: &Manifest,
    ) -> Self {
        // An empty state belongs to a new stage that hasn't started.
        states.retain(|saved| !saved.bytes.is_empty());
        Self { cursor, produced, replies, states, manifest: Some(manifest.clone()), ..Self::empty() }
    }

    /// Returns the key that sorts snapshots from old to new.
    pub(crate) fn recency(&self) -> Recency {
        let generation = self.manifest.as_ref().map_or(0, |manifest| manifest.generation);
        Recency { next: self.cursor.next, generation }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let Cursor { next, time, version } = self.cursor;
        let Produced { count, last } = self.produced;
        // Use `FORMAT` if possible, because a build that doesn't support channels rejects the other format.
        let format = if self.channels.is_empty() { FORMAT } else { FORMAT_WITH_CHANNELS };
        let mut bytes = format.to_le_bytes().to_vec();
        bytes.extend(next.to_le_bytes());
        bytes.extend(time.to_le_bytes());
        bytes.extend(version.to_le_bytes());
        bytes.extend(count.to_le_bytes());
        bytes.extend(last.sequence.to_le_bytes());
        bytes.extend(last.index.to_le_bytes());
        self.replies.encode(&mut bytes);
        bytes.extend((self.states.len() as u64).to_le_bytes());
        for saved in &self.states {
            put_bytes(&mut bytes, saved.stage.as_bytes());
            put_bytes(&mut bytes, &saved.bytes);
        }
        // A snapshot of an older build has no manifest, and ends here.
        if let Some(manifest) = &self.manifest {
            self.encode_optional_parts(manifest, &mut bytes);
        }
        bytes
    }

    /// Encodes the parts that follow the states, up to the last one that has content.
    fn encode_optional_parts(&self, manifest: &Manifest, into: &mut Vec<u8>) {
        put_bytes(into, &manifest.encode());
        into.extend((self.samples.len() as u64).to_le_bytes());
        for sample in &self.samples {
            sample.encode(into);
        }
        // The parts have no tags, and only their order identifies them. So an empty part is written too if a
        // later part has content.
        let last_part = if !self.channels.is_empty() {
            Part::Channels
        } else if self.inherited != Identity::default() || !self.sessions.is_empty() {
            Part::Sessions
        } else if !self.clients.is_empty() {
            Part::Clients
        } else {
            Part::Manifest
        };
        if last_part >= Part::Clients {
            put_bytes(into, &self.clients);
        }
        if last_part >= Part::Sessions {
            // Of the calls that a client sends together, only the first names the client. A snapshot can fall
            // between those calls, so store the caller and the session that the remaining calls inherit. An
            // empty name stands for no caller.
            put_bytes(into, self.inherited.caller.as_ref().map_or("", Caller::as_str).as_bytes());
            into.extend(self.inherited.session.map_or(NO_SESSION, u64::from).to_le_bytes());
            put_bytes(into, &self.sessions);
        }
        if last_part == Part::Channels {
            self.channels.encode(into);
        }
    }

    /// Decodes only the first fields of a snapshot. `Head::rest` holds the remaining bytes.
    pub(crate) fn decode_head(bytes: &[u8]) -> Result<Head<'_>, Failure> {
        let read = || {
            let mut fields = Fields(bytes);
            if ![FORMAT, FORMAT_WITH_CHANNELS].contains(&fields.u32()?) {
                return None;
            }
            let cursor = Cursor { next: fields.i64()?, time: fields.u64()?, version: fields.u32()? };
            let count = fields.u64()?;
            let last = Cause { sequence: fields.i64()?, index: fields.u32()? };
            Some(Head { cursor, produced: Produced { count, last }, rest: fields })
        };
        read().ok_or_else(unknown_format)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Failure> {
        Self::decode_rest(Self::decode_head(bytes)?).ok_or_else(unknown_format)
    }

    /// Decodes the bytes after a snapshot's head, and returns the whole snapshot, or `None` if it is
    /// malformed.
    fn decode_rest(Head { cursor, produced, rest: mut fields }: Head<'_>) -> Option<Self> {
        let replies = Replies::decode(&mut fields)?;
        let mut states = Vec::new();
        for _ in 0..fields.u64()? {
            states.push(Saved { stage: decode_text(&mut fields)?, bytes: fields.bytes()?.to_vec() });
        }
        let mut snapshot = Self { cursor, produced, replies, states, ..Self::empty() };
        snapshot.decode_optional_parts(fields)?;
        Some(snapshot)
    }

    /// Decodes into `self` what `encode_optional_parts` has written. Each `if` reads one part, because the
    /// bytes may end before any of them. Returns `None` if a part is malformed.
    fn decode_optional_parts(&mut self, mut fields: Fields<'_>) -> Option<()> {
        if !fields.0.is_empty() {
            self.manifest = Some(Manifest::decode(fields.bytes()?).ok()?);
            for _ in 0..fields.u64()? {
                self.samples.push(Sample::decode(&mut fields)?);
            }
        }
        if !fields.0.is_empty() {
            self.clients = fields.bytes()?.to_vec();
        }
        if !fields.0.is_empty() {
            // An empty name parses as no caller.
            self.inherited.caller = Caller::parse(&decode_text(&mut fields)?);
            self.inherited.session = match fields.u64()? {
                NO_SESSION => None,
                id => Some(id.into()),
            };
            self.sessions = fields.bytes()?.to_vec();
        }
        if !fields.0.is_empty() {
            self.channels = SavedChannels::decode(&mut fields)?;
        }
        Some(())
    }

    pub(crate) fn sessions(&self) -> Result<Sessions, Failure> {
        Sessions::decode(&self.sessions, self.cursor.next).ok_or_else(unknown_format)
    }

    /// Returns a hash of the states, by which replicas and replays check that they have computed the same
    /// states. It leaves out the stored replies, whose number depends on settings.
    pub(crate) fn hash(&self) -> u64 {
        self.states.iter().fold(0, |hash, saved| hashes::add(hash, &saved.bytes))
    }
}

fn decode_text(fields: &mut Fields<'_>) -> Option<String> {
    Some(str::from_utf8(fields.bytes()?).ok()?.to_owned())
}

/// Returns the failure for a snapshot that can't be decoded. Such a snapshot isn't damaged, because its
/// file's checksum was correct, so its format must be unknown.
fn unknown_format() -> Failure {
    Failure::new(FailureKind::Version, "the snapshot has an unknown format")
}
