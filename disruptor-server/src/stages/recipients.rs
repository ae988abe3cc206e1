//! Says who gets a resent dead letter: the stages that failed, and those after them.
//!
//! The event is published again, so every stage reads it. Its id names the recipients, which makes them the
//! same in a replay and on every replica: `dead/to:A,B/not:C/event-SEQUENCE@TIME`.

use disruptor_engine::Event;

use crate::letters::EventId;

/// A publisher's idempotency key can't begin with `dead/`, so no publisher gets past a stage.
const PREFIX: &str = Event::RESENT_ID_PREFIX;

pub(crate) fn is_resent(event: &Event<'_>) -> bool {
    event.id().is_some_and(|id| id.starts_with(PREFIX))
}

/// Returns the id of a resend of `event`. The stages in `refusing` have refused that event, and so withhold
/// the new one, too.
pub(crate) fn resend_id(failed: &[&str], refusing: &[&str], event: EventId) -> String {
    format!(
        "{PREFIX}{}/not:{}/event-{}@{:x}",
        failed.join(","),
        refusing.join(","),
        event.sequence,
        event.time
    )
}

/// What a stage, a group or a reader does with an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// The event is new to it.
    Recipient,
    /// It has had the event before.
    Bystander,
    /// It has refused the event before.
    Refuser,
}

/// A stage or a group, and the stages before it.
#[derive(Clone, Debug)]
pub(crate) struct Lineage {
    pub(crate) name: String,
    pub(crate) upstream: Vec<String>,
}

impl Lineage {
    /// Whether `event` is resent because this very stage or group has failed on it.
    pub(crate) fn has_failed_on(&self, event: &Event<'_>) -> bool {
        let lists = event.id().and_then(|id| id.strip_prefix(PREFIX)?.split_once("/not:"));
        lists.is_some_and(|(failed, _)| failed.split(',').any(|stage| stage == self.name))
    }

    #[inline]
    pub(crate) fn role(&self, event: &Event<'_>) -> Role {
        let Some(lists) = event.id().and_then(|id| id.strip_prefix(PREFIX)) else { return Role::Recipient };
        let Some((failed, rest)) = lists.split_once("/not:") else {
            return Role::Recipient;
        };
        let refusing = rest.split('/').next().unwrap_or_default();
        if failed.split(',').any(|stage| stage == self.name || self.upstream.iter().any(|it| it == stage)) {
            Role::Recipient
        } else if refusing.split(',').any(|stage| stage == self.name) {
            Role::Refuser
        } else {
            Role::Bystander
        }
    }
}
