//! Ties the sequence in a condition to the pipeline from which the client has learned it.

use std::sync::{Arc, Mutex};

use ureq::http::{Response, StatusCode};

/// The instance that answered a handle's last read or conditional append. A restored or recreated pipeline
/// is another instance, and gives the old sequences to other events.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastInstance(Arc<Mutex<Option<String>>>);

impl LastInstance {
    pub(crate) fn update<B>(&self, response: &Response<B>) {
        // A failed condition names no instance, and so clears it: the caller now has to read again, and may
        // do that through another handle.
        if response.status().is_success() || response.status() == StatusCode::PRECONDITION_FAILED {
            let header = |name| response.headers().get(name)?.to_str().ok();
            let from_tag = || Some(header("etag")?.trim_end_matches('"').split_once('~')?.1);
            let instance = header("disruptor-instance").or_else(from_tag).map(str::to_owned);
            *self.0.lock().expect("nothing panics under this lock") = instance;
        }
    }

    /// Returns the name of an event for a condition.
    pub(crate) fn qualify(&self, sequence: i64) -> String {
        match &*self.0.lock().expect("nothing panics under this lock") {
            Some(instance) if sequence >= 0 => format!("{sequence}~{instance}"),
            _ => sequence.to_string(),
        }
    }
}
