//! Reads a text part by part, and publishes its events.

use bytes::Bytes;
use disruptor_api::Form;

use super::feed::{Feed, Outcome, Stop};
use super::parser::{Found, Limits, Parser};
use crate::text::Mistake;

/// The number of bytes that are read at a time.
pub(super) const PART: usize = 256 << 10;

const LIMITS: Limits = Limits { line: 16 << 20, whole: 256 << 20 };

/// A text of which some parts are read.
#[derive(Debug)]
pub(super) struct Reading {
    /// How errors call the text.
    name: String,
    parser: Parser,
    /// Whether to go on behind mistakes.
    skips: bool,
    /// The number of events that were found, and the number of those that are published already. They come
    /// first.
    found: u64,
    published: u64,
    /// What the ids of the events begin with. Without it they have none.
    id: Option<String>,
}

impl Reading {
    pub(super) fn new(name: String, form: Form, skips: bool) -> Self {
        Self { name, parser: Parser::new(form, LIMITS), skips, found: 0, published: 0, id: None }
    }

    /// Gives the events ids, and leaves out those that were published before.
    pub(super) fn resume(self, id: String, published: u64) -> Self {
        Self { id: Some(id), published, ..self }
    }

    /// Begins behind so many lines, on which there were so many events.
    pub(super) fn behind(self, lines: u64, events: u64, form: Form) -> Self {
        Self { parser: Parser::behind(lines, form, LIMITS), found: events, ..self }
    }

    /// Returns the number of events that are published.
    pub(super) fn published(&self) -> u64 {
        self.published
    }

    /// Returns the number of events that were found, which includes those that are published.
    pub(super) fn found(&self) -> u64 {
        self.found
    }

    /// As [`Parser::unfinished`].
    pub(super) fn unfinished(&self) -> Option<(usize, u64)> {
        self.parser.unfinished()
    }

    /// As [`Parser::is_settled`].
    pub(super) fn is_settled(&self) -> bool {
        self.parser.is_settled()
    }

    /// Adds a part, or ends the text.
    pub(super) fn push(&mut self, part: Option<Bytes>, feed: &mut Feed) -> Result<(), Stop> {
        let found = self.parser.push(part);
        self.publish(found, feed)
    }

    /// As [`Parser::look`].
    pub(super) fn look(&mut self, is_quiet: bool, feed: &mut Feed) -> Result<(), Stop> {
        let found = self.parser.look(is_quiet);
        self.publish(found, feed)
    }

    fn publish(&mut self, mut found: Result<Found, Mistake>, feed: &mut Feed) -> Result<(), Stop> {
        loop {
            let (mut events, mistake) = found.map_err(|mistake| self.wrong(&mistake))?;
            let known = self.published.saturating_sub(self.found).min(events.len() as u64);
            events.skip(known as usize);
            self.found += known;
            let first = self.found;
            let id = self.id.as_ref().map(|id| move |index: usize| format!("{id}/{}", first + index as u64));
            let id = id.as_ref().map(|id| id as &dyn Fn(usize) -> String);
            for outcome in feed.publish(&events, id, self.skips)? {
                match outcome {
                    Outcome::Published { events, .. } => self.found += events as u64,
                    Outcome::Refused(reason) => {
                        let text = format!("{}: event {}: {reason}", self.name, self.found + 1);
                        if !self.skips {
                            return Err(Stop::Wrong(text));
                        }
                        feed.progress.warn(text);
                        self.found += 1;
                    }
                }
                self.published = self.published.max(self.found);
            }
            let Some(mistake) = mistake else { return Ok(()) };
            let next = if self.skips { self.parser.skip() } else { None };
            let Some(next) = next else { return Err(self.wrong(&mistake)) };
            feed.progress.warn(format!("{}: {mistake}", self.name));
            found = next;
        }
    }

    fn wrong(&self, mistake: &Mistake) -> Stop {
        Stop::Wrong(format!("{}: {mistake}", self.name))
    }
}
