//! How an agent runs: all of its [`AgentOptions`](crate::AgentOptions) but the factory.

use std::time::Duration;

use disruptor_runtime::Sequence;

use crate::WhenFull;
use crate::supervise::{Backoff, Retry};

type Filter<M> = dyn Fn(&M) -> bool + Send + Sync;
type DeadLetterHook<M> = dyn Fn(&M, &str) + Send + Sync;

/// How messages are divided among the workers of an agent.
pub(super) enum Share<M> {
    InTurns,
    ByKey(Box<dyn Fn(&M) -> u64 + Send + Sync>),
    /// The first worker that is free takes the next message.
    ByLoad,
}

impl<M> Share<M> {
    /// Returns the name of the option. It is stored.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::InTurns => "workers",
            Self::ByKey(_) => "workers_by_key",
            Self::ByLoad => "workers_by_load",
        }
    }

    pub(super) fn is_by_load(&self) -> bool {
        matches!(self, Self::ByLoad)
    }
}

/// The settings that all workers of an agent share.
pub(super) struct Settings<M> {
    pub(super) name: String,
    pub(super) accepts: Option<Box<Filter<M>>>,
    pub(super) after: Vec<String>,
    pub(super) workers: Option<usize>,
    pub(super) share: Share<M>,
    pub(super) is_urgent_first: bool,
    pub(super) attempts: u32,
    pub(super) shortest_pause: Duration,
    pub(super) longest_pause: Duration,
    pub(super) messages_per_snapshot: u64,
    pub(super) outbox_messages: usize,
    pub(super) when_full: WhenFull,
    pub(super) on_dead_letter: Option<Box<DeadLetterHook<M>>>,
    pub(super) given_up: Vec<Sequence>,
    pub(super) cores: Vec<usize>,
    pub(super) priority: Option<u8>,
}

impl<M> Settings<M> {
    pub(super) fn new(name: String) -> Self {
        Self {
            name,
            accepts: None,
            after: Vec::new(),
            workers: None,
            share: Share::InTurns,
            is_urgent_first: false,
            attempts: 5,
            shortest_pause: Duration::from_millis(10),
            longest_pause: Duration::from_secs(5),
            messages_per_snapshot: 10_000,
            outbox_messages: 1_024,
            when_full: WhenFull::Fail,
            on_dead_letter: None,
            given_up: Vec::new(),
            cores: Vec::new(),
            priority: None,
        }
    }

    pub(super) fn retry(&self) -> Retry {
        Retry::new(self.attempts, Backoff::new(self.shortest_pause, self.longest_pause))
    }
}
