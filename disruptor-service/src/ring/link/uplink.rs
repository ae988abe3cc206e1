//! A stage process's end of the connection to the main process.
//!
//! The stages leave their outputs, timers, positions and failures in the `Ports` of their own process. This
//! module sends those changes to the main process, which applies them to its own `Ports`.

use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::sync::Mutex;
use std::time::Instant;

use disruptor_journal::Sequence;
use disruptor_pipeline::{Fatal, HandlerResult};

use super::lease::Answers;
use super::message::{Up, put};
use crate::base::sync::lock;
use crate::ring::ports::{Peers, Ports};
use crate::stored::timers::Due;

pub(crate) struct Uplink {
    writer: Mutex<Writer>,
    pub(crate) lease_answers: Answers,
}

/// The connection, and the values that were last sent to the main process.
struct Writer {
    stream: UnixStream,
    frames: Vec<u8>,
    /// For each worker.
    timers: Vec<SentTimers>,
    /// For each effect: its position.
    positions: Vec<Sequence>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct SentTimers {
    due: Due,
    count: usize,
    first_timer: i64,
}

impl Uplink {
    pub(crate) fn new(stream: UnixStream, ports: &Ports) -> Self {
        let timers = vec![SentTimers { due: Due::NEVER, count: 0, first_timer: 0 }; ports.workers.len()];
        let positions = vec![0; ports.effects.len()];
        let writer = Writer { stream, frames: Vec::new(), timers, positions };
        Self { writer: Mutex::new(writer), lease_answers: Answers::new() }
    }

    /// Asks the main process until when effects may run. Returns `None` if it refuses, or if the run ends.
    pub(crate) fn renew_lease(&self) -> Option<Instant> {
        self.lease_answers.renew(|| {
            let mut writer = lock(&self.writer);
            put(&mut writer.frames, &Up::RenewLease, &[]);
            // An error means that the connection is closed. The thread that reads from it then ends the run.
            drop(writer.flush());
        })
    }

    /// Sends the main process whatever has changed in `ports`, and then this message.
    pub(crate) fn tell(&self, ports: &Ports, message: &Up, payload: &[u8]) {
        let mut writer = lock(&self.writer);
        writer.put_changes(ports);
        put(&mut writer.frames, message, payload);
        // An error means that the connection is closed. The thread that reads from it then ends the run.
        drop(writer.flush());
    }
}

impl Peers for Uplink {
    fn is_stage_process(&self) -> bool {
        true
    }

    /// Sends the stages' outputs and other changes to the main process. If this fails, the stage must stop,
    /// or its slots would reach the collector without their outputs.
    fn send_changes(&self, ports: &Ports) -> HandlerResult {
        let mut writer = lock(&self.writer);
        writer.put_changes(ports);
        writer.flush().map_err(|error| Fatal::new(error).into())
    }
}

impl Writer {
    /// Buffers a frame for each change that the stages have made to `ports` since this function last ran.
    fn put_changes(&mut self, ports: &Ports) {
        self.put_worker_changes(ports);
        for (effect, (port, sent_position)) in ports.effects.iter().zip(&mut self.positions).enumerate() {
            let follow_ups = Vec::from(port.change_queue(|queue| std::mem::take(&mut queue.calls)));
            // Calls in the queue hold the effect's position back. So read the position only after
            // `change_queue` has emptied the queue.
            let next = port.position();
            if next > *sent_position || !follow_ups.is_empty() {
                *sent_position = next;
                put(&mut self.frames, &Up::Position { effect, next, follow_ups }, &[]);
            }
            if let Some(failure) = lock(&port.error).take() {
                put(&mut self.frames, &Up::EffectError { effect, failure }, &[]);
            }
        }
        for warning in lock(&ports.warnings).drain(..) {
            put(&mut self.frames, &Up::Warning(warning), &[]);
        }
        // Unlike a warning, a failure stays in `ports`, so it is sent again each time. That does no harm,
        // because the main process keeps only the failure with the lowest sequence.
        if let Some(failure) = ports.failure() {
            put(&mut self.frames, &Up::Failed(failure), &[]);
        }
    }

    fn put_worker_changes(&mut self, ports: &Ports) {
        for (worker, (port, sent)) in ports.workers.iter().zip(&mut self.timers).enumerate() {
            let mut outputs = lock(&port.outputs);
            if !outputs.is_empty() {
                put(&mut self.frames, &Up::Outputs { worker }, &outputs);
                outputs.clear();
            }
            let timers = SentTimers {
                due: port.due(),
                count: port.timer_count(),
                first_timer: port.first_call_timer.get(),
            };
            if *sent != timers {
                *sent = timers;
                let SentTimers { due, count, first_timer } = timers;
                put(&mut self.frames, &Up::Timers { worker, due, first_timer, count }, &[]);
            }
            if let Some(offer) = lock(&port.offer).take() {
                put(&mut self.frames, &Up::Offer { worker, offer }, &[]);
            }
        }
    }

    /// Writes the buffered frames. After an error they stay in the buffer, so that every later call fails
    /// too.
    fn flush(&mut self) -> io::Result<()> {
        self.stream.write_all(&self.frames)?;
        self.frames.clear();
        Ok(())
    }
}
