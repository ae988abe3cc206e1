//! The traits that `disruptor!` implements for a service.

use std::any::{TypeId, type_name};

use disruptor_journal::{BoxError, Decode, Encode};
use disruptor_pipeline::Topology;

/// The types and stages of a declared service. `disruptor!` implements this trait.
pub trait Declaration: 'static {
    /// The event in the ring's slots.
    type Event: Send + 'static;
    /// The field that callers fill and the log stores.
    type Input: Encode + Decode + 'static;
    /// The field that callers receive.
    type Reply: Encode + Decode + Clone + Send + 'static;

    /// The service's name.
    const NAME: &'static str;
    /// The user's stages, without `journal` and `replicate`.
    const STAGES: &'static [StageInfo];
    /// The graph as declared.
    const TOPOLOGY: &'static Topology;
    /// The services to which the stages send.
    const TARGETS: &'static [Target] = &[];
    /// Hashes the key that the setting `partition` gives an input.
    const PARTITION_KEY: Option<fn(&Self::Input) -> u32> = None;

    /// Creates the event of a slot.
    fn event() -> Self::Event;

    /// Resets each field that a stage writes, except the input, to the value that it has in `initial`. If the
    /// reply's type implements `Default`, the reply gets its default value instead.
    fn reset(event: &mut Self::Event, initial: &Self::Event);

    /// Returns the input field. Panics if the field has no initial value, and no input has been decoded into
    /// it.
    fn input(event: &mut Self::Event) -> &mut Self::Input;

    /// Returns the reply field. Panics if the field has no initial value, and no stage has returned it.
    fn reply(event: &mut Self::Event) -> &mut Self::Reply;

    /// Decodes a stored input into the event. Call this before [`input`](Self::input).
    #[doc(hidden)]
    #[inline]
    fn decode_input(event: &mut Self::Event, bytes: &[u8]) -> Result<(), BoxError> {
        Self::input(event).decode(bytes)
    }

    /// Decodes a stored reply.
    #[doc(hidden)]
    fn decode_reply(bytes: &[u8]) -> Result<Self::Reply, BoxError> {
        // `decode` overwrites an existing value, so take one from a new event.
        let mut reply = Self::reply(&mut Self::event()).clone();
        reply.decode(bytes).map(|()| reply)
    }

    /// Returns the event's reply, or `None` if the event doesn't hold one yet.
    #[doc(hidden)]
    #[inline]
    fn written_reply(event: &mut Self::Event) -> Option<&Self::Reply> {
        // An event type that the macro generates holds its reply in an `Option`, which is `None` until it
        // gets an initial value or a stage returns a reply. The macro then overrides this method.
        Some(Self::reply(event))
    }
}

/// Returns the index of each effect in [`Declaration::STAGES`].
pub(crate) fn effect_stages<D: Declaration>() -> impl Iterator<Item = usize> {
    (0..D::STAGES.len()).filter(|stage| D::STAGES[*stage].kind == StageKind::Effect)
}

/// Returns the number of workers of the stage with this index. `D::STAGES` has only the user's stages. A
/// higher index means one of the built-in stages that follow them, and each of those has one worker.
pub(crate) fn workers_of<D: Declaration>(stage: usize) -> usize {
    D::STAGES.get(stage).map_or(1, |info| info.workers)
}

/// Says that the stage with the index `STAGE` keeps a state of type `S`, which queries can read.
#[diagnostic::on_unimplemented(
    message = "this service has no stage with the state `{S}`",
    note = "a query takes a reference to the type that a stage declares with `{{ state: Type }}`"
)]
pub trait Keeps<S, const STAGE: usize>: Declaration {}

/// Describes a stage of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StageInfo {
    /// The stage's name.
    pub name: &'static str,
    /// How recovery treats the stage.
    pub kind: StageKind,
    /// The number of workers, which is 1 unless the stage is a shard.
    pub workers: usize,
    /// For a stateful shard: the name of its key field, or the text of its key function without whitespace.
    pub shard_key: Option<&'static str>,
    /// Whether the stage has a [channel](crate::To).
    pub sends: bool,
}

impl StageInfo {
    /// Describes a stage.
    #[must_use]
    pub const fn new(name: &'static str, kind: StageKind, workers: usize) -> Self {
        Self { name, kind, workers, shard_key: None, sends: false }
    }

    /// Marks a stage that has a channel.
    #[must_use]
    pub const fn sending(self) -> Self {
        Self { sends: true, ..self }
    }

    /// Sets the [key](Self::shard_key) of a stateful shard.
    #[must_use]
    pub const fn with_shard_key(self, key: &'static str) -> Self {
        Self { shard_key: Some(key), ..self }
    }
}

/// How recovery treats a stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StageKind {
    /// The stage is a function of its arguments, and runs again in a replay.
    Plain,
    /// The stage is deterministic, and resumes from a snapshot of its [state](crate::State).
    State,
    /// The stage acts on the outside world. It runs only on the leader, and resumes at its stored position.
    Effect,
}

/// Returns the hash of the key of an encoded input.
pub(crate) type HashStored = fn(&[u8]) -> Result<u32, String>;

/// A service to which a declaration sends.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    pub(crate) name: &'static str,
    pub(crate) input: fn() -> InputType,
    pub(crate) hash: HashStored,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InputType {
    id: TypeId,
    pub(crate) name: &'static str,
}

impl InputType {
    pub(crate) fn of<D: Declaration>() -> Self {
        Self { id: TypeId::of::<D::Input>(), name: type_name::<D::Input>() }
    }
}

impl Target {
    /// Returns the name that the declaration gives the target.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }
}
