//! Durable, ordered event streams.
//!
//! A [`Stream`] is a directory. Any thread can publish to it. The stream puts all events in a total order and
//! syncs them to disk. Consumers can start at any sequence, whether the events are new or years old. Named
//! consumers, timers and dead letters continue after a restart.
//!
//! | to | use |
//! |---|---|
//! | publish | [`Stream::publisher`], [`Message`], [`Receipt`] |
//! | read | [`Stream::consumer`], [`Consumer`] |
//! | read one key, seek a time, append conditionally | [`Consumer::with_key`], [`Stream::sequence_at`], [`Condition`] |
//! | continue after a restart | [`Stream::named`], [`Consumer::save_snapshot`] |
//! | share events among workers | [`Stream::create_group`], [`Group`] |
//! | learn what a consumer did with an event | [`Receipt::outcome`], [`Outcome`] |
//! | read from another process | [`Reader`] |
//! | limit the memory of several streams | [`memory`] |
//! | back up an open stream | [`Stream::back_up`] |
//! | find damage before it matters | [`Scrub`], [`Stream::damage`] |
//! | copy a stream to other machines | [`replica`] |
//! | run handlers that are created anew when they fail | [`Engine`], [`Agent`] |
//!
//! The guides are `docs/library/streams.md` and `docs/library/agents.md`.

#![forbid(unsafe_code)]

mod agents;
mod attributes;
mod backoff;
pub mod backup;
#[cfg(feature = "config")]
pub mod config;
mod consumer;
mod damage;
mod dead;
mod envelope;
mod error;
#[doc(hidden)]
pub mod fields;
pub mod files;
mod give_way;
mod group;
#[doc(hidden)]
pub mod health;
mod history;
mod id_index;
mod id_notes;
mod idempotency;
mod idle;
mod index;
mod latency;
mod lock;
pub mod memory;
mod options;
mod reader;
mod registry;
pub mod replica;
mod room;
mod scrub;
mod stream;
pub mod supervise;
#[doc(hidden)]
pub mod system;
mod wait;
mod when_full;

pub use agents::{
    Agent, AgentOptions, Alert, AlertLimits, AlertReason, Context, Control, Engine, EngineBuilder,
    MessageType, Metrics, Refused, TypedPublisher,
};
pub use attributes::Attributes;
pub use consumer::{Consumer, Start, Stopper};
pub use damage::Damage;
pub use dead::{DeadLetter, DeadLetters};
pub use disruptor_journal::{BoxError, Retention};
pub use disruptor_runtime::Sequence;
pub use envelope::{Event, Message};
pub use error::{CommitError, ConsumeError, ControlError, Error, PublishError, StopError};
pub use group::{
    GROUP_STAGE_PREFIX, Group, GroupCounts, GroupError, GroupInfo, GroupOptions, PullChoice, Pulled,
};
pub use idempotency::{IdempotencyKey, Next};
pub use idle::{Alarm, IdlePolicy};
#[doc(hidden)]
pub use lock::lock;
pub use options::Options;
pub use reader::Reader;
pub use registry::{ConsumerInfo, HOLD_PREFIX, Outcome};
pub use scrub::{Scrub, Scrubbed};
pub use stream::{Condition, Position, Publisher, Receipt, Stream};
#[doc(hidden)]
pub use stream::{Cork, SteadyClock, corked};
pub use supervise::{AgentState, Latency, ProcessUsage, Status as AgentStatus, ThreadUsage};
pub use wait::WaitStrategy;
pub use when_full::WhenFull;
