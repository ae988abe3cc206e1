//! Ties the sequence in a condition to the pipeline from which the client has learned it.

use std::sync::{Arc, Mutex};

use ureq::http::{Response, StatusCode};

/// The tag of a handle's last read or conditional append, or else `~INSTANCE`. A restored or recreated
/// pipeline is another instance, and gives the old sequences to other events.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastInstance(Arc<Mutex<Option<String>>>);

impl LastInstance {
    pub(crate) fn update<B>(&self, response: &Response<B>) {
        // A failed condition names no instance, and so clears it: the caller now has to read again, and may
        // do that through another handle.
        if response.status().is_success() || response.status() == StatusCode::PRECONDITION_FAILED {
            let header = |name| response.headers().get(name)?.to_str().ok();
            let from_tag = header("etag").map(|tag| tag.trim_matches('"').to_owned());
            let instance = from_tag.or_else(|| Some(format!("~{}", header("disruptor-instance")?)));
            *self.0.lock().expect("nothing panics under this lock") = instance;
        }
    }

    /// Returns the name of an event for a condition.
    pub(crate) fn qualify(&self, sequence: i64) -> String {
        let last = self.0.lock().expect("nothing panics under this lock");
        let (event, instance) = last.as_deref().and_then(|tag| tag.split_once('~')).unwrap_or_default();
        if sequence < 0 || instance.is_empty() {
            return sequence.to_string();
        }
        match event.split_once('@') {
            Some((tagged, _time)) if tagged.parse() == Ok(sequence) => format!("{event}~{instance}"),
            _ => format!("{sequence}~{instance}"),
        }
    }
}
