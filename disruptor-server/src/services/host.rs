//! Runs a service while its log and its outputs are both open.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use disruptor_api::Definition;
use disruptor_engine::{Options, Stream};

use super::{Backend, is_log, outputs_name};
use crate::util::{lock, log};

/// A service on this server.
#[derive(Debug)]
pub(crate) struct ServiceHost {
    pub(crate) name: String,
    pub(crate) backend: Arc<dyn Backend>,
    /// Held while the service is attached, promoted or detached, so that these steps happen in order.
    streams: Mutex<Streams>,
    /// The last failure that was written to the server's log.
    pub(super) logged: Mutex<String>,
}

/// The service is attached exactly while both streams are present.
#[derive(Debug, Default)]
struct Streams {
    log: Option<Stream>,
    outputs: Option<Stream>,
    /// Whether this server may write to the log.
    leads: bool,
}

impl Streams {
    fn both(&self) -> Option<(&Stream, &Stream)> {
        self.log.as_ref().zip(self.outputs.as_ref())
    }
}

impl ServiceHost {
    pub(super) fn new(name: &str, backend: Arc<dyn Backend>) -> Self {
        Self { name: name.to_owned(), backend, streams: Mutex::default(), logged: Mutex::default() }
    }

    /// Adjusts the options of the outputs stream. If the stream is new and the log's snapshot covers earlier
    /// outputs, the stream continues their numbering.
    pub(crate) fn outputs_options(&self, options: Options) -> Options {
        let Some(log) = lock(&self.streams).log.clone() else { return options };
        // `first_output` reads a whole snapshot, so avoid it for an existing stream.
        let outputs = log.directory().ancestors().nth(2).map(|data| data.join(outputs_name(&self.name)));
        if outputs.is_some_and(|outputs| outputs.join("stream").exists()) {
            return options;
        }
        // If the snapshot can't be read, the service's recovery reports the error.
        options.first_sequence(disruptor_service::first_output(&log).unwrap_or(0))
    }

    /// Gives the service the stream of one of its pipelines. Once the service has both streams, it starts to
    /// recover.
    pub(crate) fn link(self: &Arc<Self>, definition: &Definition, stream: Stream) -> Link {
        let (is_log, mut streams) = (is_log(definition), lock(&self.streams));
        *if is_log { &mut streams.log } else { &mut streams.outputs } = Some(stream);
        if let Some((journal, outputs)) = streams.both() {
            if streams.leads {
                self.backend.lead();
            }
            if let Err(error) = self.backend.attach(journal.clone(), outputs.clone()) {
                log(format_args!("service `{}` can't start: {error}", self.name));
            }
        }
        Link { host: Arc::clone(self), is_log, is_released: AtomicBool::new(false) }
    }
}

/// Connects an open pipeline to the service that owns it.
#[derive(Debug)]
pub(crate) struct Link {
    host: Arc<ServiceHost>,
    is_log: bool,
    is_released: AtomicBool,
}

impl Link {
    /// Returns the service if the pipeline is its log.
    pub(crate) fn service(&self) -> Option<&Arc<ServiceHost>> {
        self.is_log.then_some(&self.host)
    }

    /// Lets the service accept calls, because this server may write to the log.
    pub(crate) fn lead(&self) {
        let mut streams = lock(&self.host.streams);
        // Relaxed: the lock orders all accesses.
        if !self.is_log || streams.leads || self.is_released.load(Ordering::Relaxed) {
            return;
        }
        streams.leads = true;
        if streams.both().is_some() {
            self.host.backend.lead();
        }
    }

    /// Stops the service, and drops its handles of the pipeline's stream. Later calls do nothing, because by
    /// then the service may have a newer stream.
    pub(crate) fn release(&self) {
        let mut streams = lock(&self.host.streams);
        // Relaxed: the lock orders all accesses.
        if self.is_released.swap(true, Ordering::Relaxed) {
            return;
        }
        if streams.both().is_some() {
            self.host.backend.detach();
        }
        if self.is_log {
            (streams.log, streams.leads) = (None, false);
        } else {
            streams.outputs = None;
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.release();
    }
}
