//! Which message has caused one that an agent publishes.

use std::borrow::Cow;
use std::time::SystemTime;

use disruptor_runtime::Sequence;

/// The message that caused another one.
#[derive(Clone, Debug)]
pub(super) struct Origin<'a> {
    /// The agent, or the group of workers.
    pub(super) agent: &'a str,
    pub(super) cause: Sequence,
    /// The number of messages that the agent has already published for the same cause.
    pub(super) index: usize,
    pub(super) root: Root<'a>,
    /// When to publish the message, or `None` to publish it now.
    pub(super) due: Option<SystemTime>,
}

/// The first message in a chain of causes.
#[derive(Clone, Debug)]
pub(super) enum Root<'a> {
    /// The root message's sequence.
    Sequence(Sequence),
    /// The correlation id with which the root message was published.
    Text(Cow<'a, str>),
}

impl Root<'_> {
    /// Returns the correlation id for the messages that this root has caused.
    pub(super) fn text(&self) -> Cow<'_, str> {
        match self {
            Self::Sequence(sequence) => sequence.to_string().into(),
            Self::Text(text) => Cow::Borrowed(text),
        }
    }

    pub(super) fn into_owned(self) -> Root<'static> {
        match self {
            Self::Sequence(sequence) => Root::Sequence(sequence),
            Self::Text(text) => Root::Text(Cow::Owned(text.into_owned())),
        }
    }
}
