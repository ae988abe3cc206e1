//! The sender's leader has a thread for each channel, which brings one batch at a time to the receiver.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_engine::supervise::Backoff;
use event_listener::Listener;

use super::receiver::Writer;
use crate::base::declaration::Declaration;
use crate::base::error::Error;
use crate::base::status::ChannelState;
use crate::base::sync::lock;
use crate::channels::outbox::{Mismatch, Outbox};
use crate::channels::request::{Action, Answer, Batch, Request, encode};
use crate::channels::route::is_same_name;
use crate::channels::table::{Problem, Progress};
use crate::ring::ports::Ports;
use crate::run::shared::Shared;
use crate::stored::position::Position;

/// How often an idle or halted channel asks for the receiver's position, to notice a restore.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));

/// Starts a courier for each channel in use. Call this once the run is live. Nobody joins these threads,
/// because a receiver may take long to answer them.
pub(crate) fn start<D: Declaration>(shared: &Arc<Shared<D>>, ports: &Arc<Ports>) -> io::Result<()> {
    let outboxes = lock(&ports.channels.outboxes);
    for (target, _) in outboxes.iter().filter(|(name, outbox)| ports.channels.is_in_use(name, outbox)) {
        let thread = thread::Builder::new().name(format!("{}/to-{target}", D::NAME));
        let shared = Arc::clone(shared);
        let ports = Arc::clone(ports);
        let target = target.clone();
        thread.spawn(move || Courier { shared: &shared, ports: &ports, target: &target }.run())?;
    }
    Ok(())
}

/// Lets a halted channel continue with the messages that the receiver hasn't applied.
pub(crate) fn resume<D: Declaration>(shared: &Shared<D>, target: &str) -> Result<(), Error> {
    let rejected = |reason| Error::Rejected { reason };
    let ports = Writer::new(shared)?.ports;
    let names: Vec<_> = lock(&ports.channels.outboxes).keys().cloned().collect();
    let Some(target) = names.iter().find(|name| is_same_name(name, target)) else {
        return Err(rejected(format!("the service has no channel to `{}`", target.escape_debug())));
    };
    let courier = Courier { shared, ports: &ports, target };
    let old_position = courier.confirm_leads_and_ask_position().map_err(rejected)?;
    if courier.check_fit(old_position).is_ok() {
        return Err(rejected(format!("the channel to `{target}` hasn't halted")));
    }
    // Skip the outbox's messages that the receiver has applied already, and move the receiver's position to
    // just after them. The receiver moves it only if it is still at `old_position`.
    let resume_at = courier.with_outbox(|outbox| outbox.resume_at(old_position));
    let new_position = courier.ask(Action::Resume { from: old_position, to: resume_at }).map_err(rejected)?;
    if let Err(mismatch) = courier.check_fit(new_position) {
        return Err(rejected(format!("the receiver has changed meanwhile, so try again: {mismatch}")));
    }
    tracing::debug!(
        service = D::NAME,
        receiver = target,
        from = old_position.message_count,
        to = new_position.message_count,
        "resuming the channel"
    );
    courier.note_delivery(new_position);
    ports.channels.changed.notify(usize::MAX);
    Ok(())
}

/// Carries the messages of one channel from the sender's leader to the receiver's.
struct Courier<'a, D: Declaration> {
    shared: &'a Shared<D>,
    ports: &'a Ports,
    target: &'a str,
}

/// What a courier knows about the receiver's position.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LastSeen {
    Unknown,
    /// The position is a place in the outbox, so delivery continues from there.
    Fits(Position),
    /// The position is no place in the outbox, so the channel has halted.
    HaltedAt(Position),
}

impl<D: Declaration> Courier<'_, D> {
    /// Delivers batches, and retries after an error. Returns when this run of the service ends, or when the
    /// outbox is empty and this build doesn't declare the target.
    fn run(&self) {
        let mut backoff = RETRY_BACKOFF;
        let mut last_seen = LastSeen::Unknown;
        let is_needed = || self.with_outbox(|outbox| self.ports.channels.is_in_use(self.target, outbox));
        while !self.ports.is_stopping.get() && is_needed() {
            match self.deliver_and_check(last_seen) {
                Ok(position) => {
                    backoff.reset();
                    last_seen = self.report_and_wait(position);
                }
                Err(reason) => {
                    // A halted channel keeps reporting its halt, and not this error.
                    if !matches!(last_seen, LastSeen::HaltedAt(_)) {
                        // The receiver may or may not have got the batch, so ask for its position again.
                        last_seen = LastSeen::Unknown;
                        self.note_problem(ChannelState::Waiting, reason);
                    }
                    let never_wake_early = || false;
                    self.sleep(backoff.next_delay(), never_wake_early);
                }
            }
        }
    }

    /// Records a successful delivery if the outbox can continue from the receiver's `position`, and otherwise
    /// halts the channel. Then waits for more work, for at most `IDLE_INTERVAL`.
    fn report_and_wait(&self, position: Position) -> LastSeen {
        match self.check_fit(position) {
            Ok(()) => {
                self.note_delivery(position);
                let has_undelivered = || self.with_outbox(Outbox::end) != position;
                self.sleep(IDLE_INTERVAL, has_undelivered);
                LastSeen::Fits(position)
            }
            Err(mismatch) => {
                self.note_problem(ChannelState::Halted, self.describe_halt(mismatch, position));
                // An operator's resume clears the problem.
                let is_resumed = || self.with_progress(|progress| progress.problem.is_none());
                self.sleep(IDLE_INTERVAL, is_resumed);
                LastSeen::HaltedAt(position)
            }
        }
    }

    /// Delivers the next batch, and returns the receiver's new position. If the outbox can't continue from
    /// that position (`check_fit`), the caller will halt the channel.
    fn deliver_and_check(&self, last_seen: LastSeen) -> Answer {
        let start = match last_seen {
            LastSeen::Fits(start) => start,
            // An empty batch only asks for the receiver's position.
            LastSeen::Unknown | LastSeen::HaltedAt(_) => self.ask(Action::Deliver(Batch::default()))?,
        };
        let messages = self.with_outbox(|outbox| outbox.batch(start));
        // An idle channel still asks, in order to notice a restored receiver.
        let has_just_asked = last_seen != LastSeen::Fits(start);
        let position = if messages.is_empty() && has_just_asked {
            start
        } else {
            self.ask(Action::Deliver(Batch::new(start, &messages)))?
        };
        let fits_outbox = self.check_fit(position).is_ok();
        // If the channel has already halted at this position, don't ask for the proof below again.
        let has_halted_there = last_seen == LastSeen::HaltedAt(position);
        if fits_outbox || has_halted_there {
            return Ok(position);
        }
        // The position doesn't fit, but the sender or the receiver might just be a former leader with
        // outdated state. So before the channel halts, both must prove that they still lead.
        self.confirm_leads_and_ask_position()
    }

    fn describe_halt(&self, mismatch: Mismatch, receiver_position: Position) -> String {
        // A resume skips the messages at the outbox's start that the receiver has applied already.
        let already_applied = self.with_outbox(|outbox| {
            let first_unapplied = outbox.resume_at(receiver_position).message_count;
            let first_waiting = outbox.start().message_count;
            first_unapplied - first_waiting
        });
        if already_applied == 0 {
            return mismatch.to_string();
        }
        format!("{mismatch}; a resume drops {already_applied} waiting messages, which it has applied")
    }

    /// Returns the receiver's position, after both ends have proved by a commit that they still lead.
    fn confirm_leads_and_ask_position(&self) -> Answer {
        let position = self.ask(Action::Confirm)?;
        let confirmed = Writer::new(self.shared).and_then(|writer| writer.confirm_lead());
        confirmed.map_err(|error| format!("the sender can't confirm that it leads: {error}"))?;
        Ok(position)
    }

    /// Sends a request to the receiving service, and returns the receiver's position in this channel
    /// afterwards.
    fn ask(&self, action: Action<'_>) -> Answer {
        let route = lock(&self.shared.route).clone();
        let route = route.ok_or("the service isn't connected: add it and its targets to `Channels`")?;
        let request = Request { sender: route.sender.as_str(), action };
        let response = route.deliver(self.target, &encode(&request))?;
        postcard::from_bytes(&response)
            .map_err(|_| "the receiver's answer is unreadable; run the same build on all servers")?
    }

    fn with_outbox<T>(&self, read: impl FnOnce(&Outbox) -> T) -> T {
        read(&lock(&self.ports.channels.outboxes)[self.target])
    }

    /// Fails unless the receiver's position is the start of this channel's outbox, or the end of one of its
    /// messages.
    fn check_fit(&self, receiver_position: Position) -> Result<(), Mismatch> {
        self.with_outbox(|outbox| outbox.count_received(receiver_position)).map(drop)
    }

    fn with_progress<T>(&self, change: impl FnOnce(&mut Progress) -> T) -> T {
        change(lock(&self.ports.channels.progress).entry(self.target.to_owned()).or_default())
    }

    /// Records that the receiver has confirmed the messages before its position, and clears the channel's
    /// problem.
    fn note_delivery(&self, receiver_position: Position) {
        let confirmed = receiver_position.message_count;
        self.with_progress(|progress| *progress = Progress { confirmed, problem: None });
        self.wake_if_full();
    }

    /// Records why the channel makes no progress. If it already had a problem, the start time of that problem
    /// is kept.
    fn note_problem(&self, state: ChannelState, reason: String) {
        tracing::debug!(
            service = D::NAME,
            receiver = self.target,
            ?state,
            reason,
            "the channel can't deliver"
        );
        self.with_progress(|progress| {
            let since = progress.problem.as_ref().map_or_else(Instant::now, |earlier| earlier.since);
            progress.problem = Some(Problem { state, reason, since });
        });
        self.wake_if_full();
    }

    /// Wakes the service's supervisor if the channel is full. The supervisor makes room in the outbox, by
    /// logging the confirmed deliveries. It also decides whether clients' calls wait or fail.
    fn wake_if_full(&self) {
        if self.with_outbox(|outbox| self.ports.channels.is_full(outbox, self.shared.config.max_backlog)) {
            self.ports.signals.supervisor.wake();
        }
    }

    /// Waits for at most `limit`, until `should_wake` is true or the run ends.
    fn sleep(&self, limit: Duration, should_wake: impl Fn() -> bool) {
        let deadline = Instant::now() + limit;
        loop {
            // Listen before the check, so that no notification between the check and the wait is missed.
            let changed = self.ports.channels.changed.listen();
            if should_wake() || self.ports.is_stopping.get() || Instant::now() >= deadline {
                return;
            }
            changed.wait_deadline(deadline);
        }
    }
}
