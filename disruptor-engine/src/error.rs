//! The errors of streams.

use std::io;
use std::path::{Path, PathBuf};

use disruptor_runtime::Sequence;

/// Why a stream can't be opened, or one of its files can't be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The journal returned an error.
    #[error(transparent)]
    Journal(#[from] disruptor_journal::Error),
    /// A file can't be read or written.
    #[error("cannot {action} {}: {error}", path.display())]
    Io {
        /// What the stream tried to do.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The OS error.
        error: io::Error,
    },
    /// A file has changed since it was written.
    #[error("{} is damaged: {reason}; restore it from a backup, or delete the file", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: &'static str,
    },
    /// A file has lost contents that can't be rebuilt.
    #[error(
        "{} {reason}; restore it from a backup, or delete {} to go on without it",
        path.display(),
        witness.display()
    )]
    Lost {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: &'static str,
        /// The file or directory that shows the loss.
        witness: PathBuf,
    },
    /// The order of the consumers is invalid.
    #[error("the order of consumers `{order}` is wrong\n{problems}")]
    Order {
        /// The order that was given.
        order: String,
        /// Each error with a hint.
        problems: String,
    },
    /// The name isn't a portable directory name.
    #[error("`{name}` can't be a consumer's name: use 1 to 100 ASCII letters, digits, `-` and `_`")]
    Name {
        /// The name.
        name: String,
    },
    /// Another consumer with this name is reading.
    #[error("a consumer named `{name}` is reading this stream: drop it first, or choose another name")]
    Taken {
        /// The name.
        name: String,
    },
    /// The stream has no consumer with this name.
    #[error("this stream has no consumer named `{name}`: create it with `Stream::named`")]
    Unknown {
        /// The name.
        name: String,
    },
    /// The [memory budget](crate::memory) has no room for another rejection or dead letter.
    #[error(
        "the memory budget has no room for more rejected events and dead letters: raise the budget, dismiss \
         dead letters, or let retention remove these events"
    )]
    TooManyOutcomes,
    /// The stream is closed, and another stream may now be using its directory.
    #[error("the stream is closed, and another writer may now own its directory: open it again to write")]
    Fenced,
    /// The options of an engine's agents are invalid or inconsistent.
    #[error("agent `{agent}` can't start: {problem}")]
    Agent {
        /// The agent's name.
        agent: String,
        /// What to change.
        problem: String,
    },
    /// The ring of an engine can't be created.
    #[error("the engine can't start: {problems}")]
    Engine {
        /// Each error with a hint.
        problems: String,
    },
    /// The engine's configuration doesn't fit the program or the machine.
    #[cfg(feature = "config")]
    #[error("{0}")]
    Config(#[from] crate::config::ConfigError),
    /// A flame graph can't be recorded.
    #[cfg(feature = "profile")]
    #[error("cannot record a profile: {reason}; wait until the current profile has finished")]
    Profile {
        /// What went wrong.
        reason: String,
    },
    /// The OS can't start another thread.
    #[error("cannot start the stream's threads: {0}")]
    Thread(io::Error),
}

impl Error {
    /// Returns a closure for `map_err`. `action` is the verb in the message "cannot ACTION PATH".
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Io { action, path: path.to_owned(), error }
    }
}

/// Why an event wasn't published.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The journal can't be written at the moment. The stream reopens it automatically, so retry later.
    #[error("the stream's journal can't be written now, so publish later: {reason}")]
    Unavailable {
        /// The journal's error.
        reason: String,
    },
    /// The stream is a standby replica.
    #[error("this stream is a standby: publish to the leader")]
    Standby,
    /// The stream was closed.
    #[error("the stream is closed: open it again to publish")]
    Closed,
    /// The event is larger than [`Options::max_event`](crate::Options::max_event).
    #[error("the event has {bytes} bytes, but the stream accepts at most {most}: raise `Options::max_event`")]
    TooLarge {
        /// The size of the event with its envelope.
        bytes: usize,
        /// The maximum size.
        most: usize,
    },
    /// The queue is full, because the disk is slower than the publishers.
    #[error("the stream's queue is full: publish later, or use `publish`, which waits")]
    Full,
    /// The [memory budget](crate::memory) has no room for more ids or idempotency keys. Only a stream whose
    /// [`id_time`](crate::Options::id_time) is zero fails like this. Others move their ids to the disk.
    #[error("the memory budget has no room for more ids: raise the budget, or use shorter ids")]
    TooManyIds,
    /// The stream can't tell whether an earlier event has this id or idempotency key, because a file can't be
    /// read. The stream rebuilds a damaged index by itself.
    #[error("it is unknown whether the id was used before, so retry later with the same id: {reason}")]
    IdUnknown {
        /// Why the file can't be read.
        reason: String,
    },
    /// The message can't be encoded.
    #[error("the message can't be encoded: {reason}")]
    Encode {
        /// The error of its `Encode`.
        reason: String,
    },
    /// The engine runs in memory, so its messages have no envelope.
    #[error("an in-memory engine has no ids, timers or other envelope fields: use `EngineBuilder::durable`")]
    InMemory,
    /// A string in the envelope is too long.
    #[error("the message's {field} has {bytes} bytes: shorten it to at most {most}")]
    Field {
        /// The name of the field.
        field: &'static str,
        /// The length of the string.
        bytes: usize,
        /// The maximum length.
        most: usize,
    },
    /// The [idempotency key](crate::IdempotencyKey) was used for different events, or for a different number
    /// of events.
    #[error("the idempotency key was used for other events (see event {sequence}): use a new key")]
    KeyReused {
        /// The stored event at which the requests differ.
        sequence: Sequence,
    },
    /// The stream remembers the [idempotency key](crate::IdempotencyKey), but the key's first events are too
    /// old to compare.
    #[error(
        "the idempotency key was last used for event {last}, and its first events are too old to compare \
         with this request"
    )]
    KeyExpired {
        /// The last event with the key.
        last: Sequence,
        /// Whether that event ended the last request with the key.
        is_complete: bool,
    },
    /// The last event isn't the event that the [condition](crate::Condition) expects.
    #[error(
        "the condition doesn't hold, because {}: read the new events, and try again",
        actual.map_or("there is no event".to_owned(), |actual| format!("the last event is {actual}"))
    )]
    Conflict {
        /// The sequence of the last event of the key, or of the stream. `None` if there is no such event.
        actual: Option<Sequence>,
    },
    /// The [condition](crate::Condition) can't be checked, because the key has no retained event, and the key
    /// may have had events that retention has removed.
    #[error(
        "the key has no retained event, and retention has removed the events before {first}: to publish \
         anyway, use `Condition::no_retained_event`"
    )]
    HistoryRemoved {
        /// The oldest sequence that the stream retains.
        first: Sequence,
    },
    /// A conditional append must fit into the [queue](crate::Options::ring).
    #[error("a conditional append can have at most {most} events, but this one has {events}")]
    TooManyEvents {
        /// The number of events.
        events: usize,
        /// The size of the queue.
        most: usize,
    },
}

/// Why a [control message](crate::Control) wasn't published.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ControlError {
    /// The engine has no such agent.
    #[error("there is no agent `{agent}`: the agents are {}", known.join(", "))]
    Unknown {
        /// The name.
        agent: String,
        /// The names of the engine's agents.
        known: Vec<String>,
    },
    /// The agent runs in memory, and has downstream agents.
    #[error("agent `{agent}` can't stop before its downstream agent `{later}`: drain `{later}` first")]
    HasLater {
        /// The agent.
        agent: String,
        /// A downstream agent.
        later: String,
    },
    /// The agent was drained, so it would never get the message.
    #[error("agent `{agent}` was drained: it starts again only when its engine is restarted")]
    Drained {
        /// The agent.
        agent: String,
    },
    /// The message can't be published.
    #[error(transparent)]
    Publish(#[from] PublishError),
}

/// Why an engine hasn't stopped in time.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("these agents are still handling a message: {}; wait longer, or exit the process", agents.join(", "))]
pub struct StopError {
    /// The names of the agents that are still busy.
    pub agents: Vec<String>,
}

/// Why a published event isn't committed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CommitError {
    /// The journal failed before the event was on the disk. No consumer gets the event, so publish it again.
    #[error("the journal failed before the event was on the disk: publish it again")]
    Lost,
    /// The wait timed out. The event may still be committed.
    #[error("the event isn't committed yet, but may be committed later: wait again")]
    Timeout,
    /// The stream was closed before the event was committed.
    #[error("the stream was closed before the event was committed")]
    Closed,
}

/// Why a consumer can't return an event.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumeError {
    /// Retention has removed the event.
    #[error(
        "event {wanted} was removed: continue at {first}, the oldest retained event, with `Consumer::seek`"
    )]
    Gone {
        /// The sequence that the consumer wanted.
        wanted: Sequence,
        /// The oldest sequence that the stream retains.
        first: Sequence,
    },
    /// The event has an envelope that can't be read.
    #[error("event {sequence} can't be read: it is damaged, or a newer version wrote it")]
    Envelope {
        /// The sequence of the event.
        sequence: Sequence,
    },
    /// The stream was closed, and its tail has since been truncated or rewritten.
    #[error("event {sequence} can't be read, because the stream was closed: open it again")]
    Closed {
        /// The sequence of the event.
        sequence: Sequence,
    },
    /// A file can't be used.
    #[error(transparent)]
    Stream(#[from] Error),
}

impl From<disruptor_journal::Error> for ConsumeError {
    fn from(error: disruptor_journal::Error) -> Self {
        match error {
            disruptor_journal::Error::Gone { wanted, first } => Self::Gone { wanted, first },
            other => Self::Stream(other.into()),
        }
    }
}
