//! The condition of a conditional append: the parameter `expect`, or the header `If-Match`.
//!
//! `expect` names the last event of one key, and `If-Match` that of the whole pipeline. Both name an event by
//! its sequence, or as `SEQUENCE@TIME`.

use axum::http::header::IF_MATCH;
use axum::http::{HeaderMap, StatusCode};
use disruptor_engine::{Condition, Sequence};

use super::query::PublishQuery;
use crate::http::last_event::LastEvent;
use crate::http::problem::{ApiError, Result};
use crate::pipelines::Hosted;

/// A request's condition: which event must be the last one for the request to be published.
#[derive(Clone, Debug)]
pub(super) enum Expectation {
    /// The key's last event, whose sequence is -1 if the key has no event.
    Key(LastEvent),
    /// The key must have no event, apart from any that retention has removed.
    NoRetainedEvent,
    /// The pipeline's last event must be one of these.
    Pipeline(Vec<LastEvent>),
}

/// Parses the id of an event. `none` means that there is no event yet, and becomes the sequence -1.
fn parse_event(text: &str) -> Option<LastEvent> {
    // Quotes are optional. Accept a weak tag such as `W/"7"` too, because proxies that compress a response
    // weaken its tag.
    let id = if text == "none" { "-1" } else { text.trim_start_matches("W/").trim_matches('"') };
    id.parse().ok()
}

impl Expectation {
    /// Reads the request's condition from `expect` or from `If-Match`. Returns `None` if it has no condition.
    pub(super) fn parse(query: &PublishQuery, headers: &HeaderMap) -> Result<Option<Self>> {
        let Some(expect) = &query.expect else { return Ok(Self::from_if_match(headers)) };
        if headers.contains_key(IF_MATCH) {
            return Err(ApiError::invalid_parameter("the request has both `expect` and If-Match")
                .help("send only one of them"));
        }
        if query.key.is_none() {
            let help = "add `key`, or use the header If-Match for a condition on the whole pipeline";
            return Err(ApiError::invalid_parameter("`expect` needs a `key`").help(help));
        }
        match parse_event(expect) {
            Some(last) => Ok(Some(Self::Key(last))),
            None if expect == "none-retained" => Ok(Some(Self::NoRetainedEvent)),
            None => Err(ApiError::invalid_parameter(
                "`expect` must be an ETag, a sequence, SEQUENCE@TIME, `none` or `none-retained`",
            )),
        }
    }

    /// Parses `If-Match`. Returns `None` if the header is missing or `*`, which sets no condition.
    fn from_if_match(headers: &HeaderMap) -> Option<Self> {
        if !headers.contains_key(IF_MATCH) {
            return None;
        }
        let values = headers.get_all(IF_MATCH).iter().map(|value| value.to_str().unwrap_or_default());
        let tags: Vec<_> = values.flat_map(|value| value.split(',')).map(str::trim).collect();
        if tags == ["*"] {
            return None;
        }
        // Drop each tag that isn't an event's id. If no tag is left, the condition always fails.
        Some(Self::Pipeline(tags.into_iter().filter_map(parse_event).collect()))
    }

    fn events(&self) -> &[LastEvent] {
        match self {
            Self::Key(last) => std::slice::from_ref(last),
            Self::NoRetainedEvent => &[],
            Self::Pipeline(tags) => tags,
        }
    }

    /// Whether the condition names an event as `SEQUENCE@TIME`, and this server hasn't committed that
    /// sequence. A newer leader may have the event, so the caller then checks that this server still leads.
    pub(super) fn names_timed_event_ahead_of(&self, hosted: &Hosted) -> bool {
        let first_uncommitted = hosted.pipeline.stream().committed();
        self.events().iter().any(|event| event.time.is_some() && event.sequence >= first_uncommitted)
    }

    /// Returns the condition that the stream checks when it appends. `key` is the new events' key, which a
    /// condition on the whole pipeline ignores. Fails with 412 if the request names only events that this
    /// pipeline doesn't have.
    pub(super) fn to_condition<'a>(&self, key: &'a str, hosted: &Hosted) -> Result<Condition<'a>> {
        // A request may name an event as `SEQUENCE@TIME`, but the stream compares only sequences. So check
        // the times here. This check still holds at the append, because a committed event never changes while
        // its pipeline is open.
        let sequences = self.check_named_events(matches!(self, Self::Key(_)).then_some(key), hosted)?;
        Ok(match self {
            Self::Key(last) => Condition::key(key, event_or_none(last.sequence)),
            Self::NoRetainedEvent => Condition::no_retained_event(key),
            Self::Pipeline(_) => Condition::stream(event_or_none(choose_last(&sequences, hosted))),
        })
    }

    /// Returns the sequences of the events that the condition names. Leaves out each event that this pipeline
    /// provably doesn't have, and fails with 412 if it leaves out all of them.
    fn check_named_events(&self, key: Option<&str>, hosted: &Hosted) -> Result<Vec<Sequence>> {
        let Some(first_named) = self.events().first() else { return Ok(Vec::new()) };
        if let Some(bare) = self.events().iter().find(|event| event.is_ambiguous_in(hosted)) {
            let detail = format!("the pipeline was restored, so the sequence {bare} may name a lost event");
            let help = "name the event by its ETag or as SEQUENCE@TIME. Or, once all clients have read the \
                        pipeline again, run `disruptor pipeline start`";
            return Err(ApiError::new(StatusCode::PRECONDITION_FAILED, detail).help(help));
        }
        let own_events = self.events().iter().filter(|event| !event.is_foreign_to(hosted, key));
        // If retention has removed the last event, nothing shows that it was the named one. The stream
        // refuses that case for a key by itself.
        let last = hosted.pipeline.stream().committed() - 1;
        let is_unproven = |event: &LastEvent| {
            key.is_none() && event.sequence == last && event.time.is_some() && hosted.time_of(last).is_none()
        };
        let own_events = own_events.filter(|event| !is_unproven(event));
        let sequences: Vec<Sequence> = own_events.map(|event| event.sequence).collect();
        if sequences.is_empty() {
            let detail = format!("the pipeline doesn't have the event {first_named}");
            let help = "it was replaced or has lost events: read it from the start, and then decide again";
            return Err(ApiError::new(StatusCode::PRECONDITION_FAILED, detail).help(help));
        }
        Ok(sequences)
    }
}

/// Returns the lowest of these sequences that can still be the pipeline's last event. The header `If-Match`
/// may name several sequences, but the stream's `Condition` takes only one.
fn choose_last(sequences: &[Sequence], hosted: &Hosted) -> Sequence {
    let last_committed = hosted.pipeline.stream().committed() - 1;
    // An event before the last committed one has a successor already, so it can never be the last again.
    let lowest = sequences.iter().copied().filter(|sequence| *sequence >= last_committed).min();
    // If no sequence is left, the condition must fail. `MIN` achieves that, because it matches no event.
    lowest.unwrap_or(Sequence::MIN)
}

/// Returns `None` for the sequence -1, by which a request says that there is no event yet.
fn event_or_none(sequence: Sequence) -> Option<Sequence> {
    (sequence != -1).then_some(sequence)
}
