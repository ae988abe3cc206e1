//! The condition of a conditional append: the parameter `expect`, or the header `If-Match`.

use axum::http::HeaderMap;
use axum::http::header::IF_MATCH;
use disruptor_engine::{Condition, Sequence};

use super::PublishQuery;
use super::envelope::invalid;
use crate::http::problem::Failure;

/// What a request expects the last event to be.
#[derive(Clone, Debug)]
pub(super) enum Expectation {
    /// The sequence of the key's last event, or -1 if the key has no event.
    Key(Sequence),
    NoRetainedEvent,
    /// The pipeline's last event must have one of these sequences.
    Pipeline(Vec<Sequence>),
}

fn parse_sequence(text: &str) -> Option<Sequence> {
    if text == "none" { Some(-1) } else { text.parse().ok().filter(|sequence| *sequence >= -1) }
}

impl Expectation {
    pub(super) fn parse(query: &PublishQuery, headers: &HeaderMap) -> Result<Option<Self>, Failure> {
        let Some(expect) = &query.expect else { return Ok(Self::of_header(headers)) };
        if headers.contains_key(IF_MATCH) {
            return Err(invalid("the request has both `expect` and If-Match").help("send only one of them"));
        }
        if query.key.is_none() {
            let help = "add `key`, or use the header If-Match for a condition on the whole pipeline";
            return Err(invalid("`expect` needs a `key`").help(help));
        }
        match parse_sequence(expect) {
            Some(last) => Ok(Some(Self::Key(last))),
            None if expect == "none-retained" => Ok(Some(Self::NoRetainedEvent)),
            None => Err(invalid("`expect` must be a sequence, `none` or `none-retained`")),
        }
    }

    /// Tags count with or without quotes. Weak tags count too, because proxies that compress a response
    /// weaken its tag. A tag that isn't a sequence matches nothing.
    fn of_header(headers: &HeaderMap) -> Option<Self> {
        headers.get(IF_MATCH)?;
        let values = headers.get_all(IF_MATCH).iter().map(|value| value.to_str().unwrap_or_default());
        let tags: Vec<_> = values.flat_map(|value| value.split(',')).map(str::trim).collect();
        let sequence = |tag: &&str| parse_sequence(tag.trim_start_matches("W/").trim_matches('"'));
        (tags != ["*"]).then(|| Self::Pipeline(tags.iter().filter_map(sequence).collect()))
    }

    /// Returns the condition for a request with this key, on a pipeline that has committed this many events.
    pub(super) fn to_condition<'a>(&self, key: &'a str, committed: Sequence) -> Condition<'a> {
        let event = |last: Sequence| (last != -1).then_some(last);
        match self {
            Self::Key(last) => Condition::key(key, event(*last)),
            Self::NoRetainedEvent => Condition::no_retained_event(key),
            Self::Pipeline(tags) => {
                // Older sequences can't match any more.
                let last = tags.iter().copied().filter(|last| *last >= committed - 1).min();
                Condition::stream(event(last.unwrap_or(Sequence::MIN)))
            }
        }
    }
}
