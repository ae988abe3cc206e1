//! The context, which a stateful stage uses instead of the clock, random numbers and I/O.
//!
//! An entry lacks the flag `STRICT` if a release up to bfcde3e wrote it, and must then replay under that
//! release's rules.

use std::any::{Any, type_name};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use disruptor_journal::{Encode, EncodeBuffer, Sequence};
use serde::Serialize;
use twox_hash::XxHash64;

use super::follow_up::within_limit;
use crate::base::declaration::Declaration;
use crate::base::identity::{Caller, Identities, Identity};
use crate::base::partition::Partition;
use crate::base::session::Session;
use crate::base::slot::Header;
use crate::base::sync::{duration_nanos, nanos, time};
use crate::stored::codec;
use crate::stored::limits::Limits;
use crate::stored::manifest::Stage;
use crate::stored::outputs::{Output, Recipient};
use crate::stored::timers::{NEVER, Timers};

/// The maximum length of an output's key. The stream's envelope sets this limit.
const MAX_KEY_BYTES: usize = u16::MAX as usize;

/// The maximum size of a message to a session. A larger one is a mistake, because even a far smaller one
/// closes its session.
const MAX_MESSAGE_BYTES: usize = 1 << 30;

/// How many timers may set one another for the same instant. Later ones wait for the next entry, so that a
/// cycle ends.
const MAX_CHAINED_TIMERS: u32 = 100;

/// Encodes a value if it is an input of the service.
type EncodeInput = for<'b> fn(&'b mut EncodeBuffer, &dyn Any) -> Option<Result<&'b [u8], String>>;

/// The service's input, with its type erased.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InputEncoder {
    pub(crate) name: &'static str,
    pub(crate) encode: EncodeInput,
}

impl InputEncoder {
    pub(crate) fn of<D: Declaration>() -> Self {
        Self {
            name: type_name::<D::Input>(),
            encode: |buffer, input| Some(codec::encode_input::<D>(buffer, input.downcast_ref()?)),
        }
    }
}

/// The state of the generator after the last random number.
#[derive(Clone, Copy, Debug)]
struct Random {
    last_sequence: Sequence,
    state: u64,
}

/// Why a handler's changes can't be kept.
#[derive(Debug)]
pub(crate) enum Fault {
    /// An output or a scheduled call can't be stored.
    Unstorable(String),
    /// The stage has called this method, whose result depends on the worker, for an entry from before its
    /// last reshard.
    Resharded(&'static str),
    UnhandledTimer,
}

/// The timer whose handler is running.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Firing {
    pub(crate) id: u64,
    pub(crate) due: u64,
    /// The number of timers that have set one another for this instant.
    pub(crate) depth: u32,
}

/// Provides the caller, time, ids, random numbers, timers, outputs and messages to a stage. Every replay and
/// every replica gets the same values.
#[derive(Debug)]
pub struct Context {
    /// Describes the current entry.
    pub(crate) header: Header,
    /// The number of ids that this worker has created.
    pub(crate) ids: u64,
    pub(crate) timers: Timers,
    /// What the current entry has produced, as encoded `Output`s: events, messages to sessions and services,
    /// and changes of scheduled calls.
    pub(crate) outputs: Vec<u8>,
    pub(crate) fault: Option<Fault>,
    pub(crate) firing: Option<Firing>,
    /// The `Firing::depth` of each pending timer that another timer has set for the same instant, by id.
    pub(crate) chain_depths: BTreeMap<u64, u32>,
    /// True if the current entry has changed the timers, added to `outputs` or caused a fault. The stage then
    /// passes those changes on after the handler returns.
    pub(crate) has_changes: bool,
    random: Random,
    pub(crate) seed: u64,
    pub(crate) random_shift_nanos: i64,
    worker: u64,
    workers: u64,
    partition: Partition,
    resharded_at: Sequence,
    limits: Limits,
    input: InputEncoder,
    buffer: EncodeBuffer,
    identities: Arc<Identities>,
    message: Vec<u8>,
}

impl Context {
    pub(crate) fn new(
        stage: &Stage,
        worker: usize,
        workers: usize,
        limits: Limits,
        input: InputEncoder,
        identities: Arc<Identities>,
    ) -> Self {
        Self {
            header: Header::default(),
            ids: 0,
            timers: Timers::default(),
            outputs: Vec::new(),
            fault: None,
            firing: None,
            chain_depths: BTreeMap::new(),
            has_changes: false,
            // -1 means that no entry has drawn a random number yet. The first draw sets `state`.
            random: Random { last_sequence: -1, state: 0 },
            random_shift_nanos: 0,
            seed: XxHash64::oneshot(worker as u64, stage.id.as_bytes()),
            worker: worker as u64,
            workers: workers as u64,
            partition: Partition { index: 0, count: 1 },
            resharded_at: stage.resharded_at,
            limits,
            input,
            buffer: EncodeBuffer::new(),
            identities,
            message: Vec::new(),
        }
    }

    /// Makes the ids and the random numbers differ from those of the other partitions.
    pub(crate) fn set_partition(&mut self, partition: Partition) {
        self.partition = partition;
        self.seed = XxHash64::oneshot(self.seed, &partition.index.to_le_bytes());
    }

    /// Returns who has made the call, or whose session opens or closes.
    ///
    /// Returns `None`:
    ///
    /// - in a timer, a scheduled call or a follow-up call
    /// - for a client without an identity, which only a server without tokens admits
    #[must_use]
    pub fn caller(&self) -> Option<Caller> {
        self.identity(|identity| identity.caller.clone())
    }

    /// Returns true if a client has made the call, with or without an identity. Use this to reject a client's
    /// input if it is meant to come only from scheduled calls, follow-up calls or other services.
    #[must_use]
    pub fn is_from_client(&self) -> bool {
        // While a timer fires, `header` belongs to the entry that comes next, which didn't cause the timer.
        self.header.has(Header::FROM_CLIENT) && self.firing.is_none()
    }

    /// Returns the [session](crate::Builder::sessions) in which the call was made, or which opens or closes.
    #[must_use]
    pub fn session(&self) -> Option<Session> {
        self.identity(|identity| identity.session)
    }

    /// Calls `read` with the identity of the current entry. Returns `None` if the entry has none, or while a
    /// timer fires.
    #[inline]
    pub(crate) fn identity<T>(&self, read: impl FnOnce(&Identity) -> Option<T>) -> Option<T> {
        // While a timer fires, `header` belongs to the entry that comes next, which didn't cause the timer.
        if self.firing.is_some() {
            return None;
        }
        let index = self.header.identity_index()?;
        self.identities.read(index, read)
    }

    /// Sends a message to the client of one session, as JSON.
    ///
    /// - The message arrives once, even across reconnects.
    /// - It arrives after the replies to the current call and all earlier calls, and before later replies.
    /// - If the session is closed, the message is counted and dropped.
    /// - A message that can't be serialized is treated like an [output](Self::emit) that can't be stored.
    pub fn send(&mut self, session: Session, message: &(impl Serialize + ?Sized)) {
        self.has_changes = true;
        if let Err(error) = self.add_session_message(session, message) {
            self.fail(Fault::Unstorable(format!("a message can't be sent as JSON: {error}")));
        }
    }

    #[inline]
    fn add_session_message(
        &mut self,
        session: Session,
        message: &(impl Serialize + ?Sized),
    ) -> Result<(), String> {
        self.message.clear();
        serde_json::to_writer(&mut self.message, message).map_err(|error| error.to_string())?;
        if self.message.len() > MAX_MESSAGE_BYTES {
            return Err(format!("it has {} bytes", self.message.len()));
        }
        let recipient = Recipient::Session(session);
        Output { sequence: self.header.sequence, recipient, payload: &self.message }
            .encode(&mut self.outputs);
        Ok(())
    }

    /// Sends a message to another service. Fails the stage if the message couldn't be encoded, or is too
    /// large.
    pub(crate) fn send_to_service(&mut self, target: &str, encoded: Result<&[u8], String>) {
        self.has_changes = true;
        if let Err(error) = encoded.and_then(|payload| self.add_service_message(target, payload)) {
            self.fail(Fault::Unstorable(format!("a message to `{target}` can't be sent: {error}")));
        }
    }

    #[inline]
    fn add_service_message(&mut self, target: &str, payload: &[u8]) -> Result<(), String> {
        let bytes = payload.len();
        let max_bytes = self.limits.max_message_bytes();
        if bytes > max_bytes {
            return Err(format!("it has {bytes} bytes, and the log's `max_event` allows {max_bytes}"));
        }
        let recipient = Recipient::Service(target);
        Output { sequence: self.header.sequence, recipient, payload }.encode(&mut self.outputs);
        Ok(())
    }

    /// Returns the sequence of the current entry in the log.
    #[inline]
    #[must_use]
    pub fn sequence(&self) -> Sequence {
        self.header.sequence
    }

    /// Returns the time at which the leader wrote the current entry. This time never decreases, even if the
    /// leader's clock is set back.
    ///
    /// If this worker has [scheduled a call](Self::schedule), the time stays just below that call's due time
    /// until the call reaches the worker.
    #[inline]
    #[must_use]
    pub fn time(&self) -> SystemTime {
        time(self.header.time)
    }

    /// Returns [`time`](Self::time) in nanoseconds since 1970.
    #[inline]
    #[must_use]
    pub fn time_nanos(&self) -> u64 {
        self.header.time
    }

    /// Returns the version that the log has been [upgraded](crate::Service::upgrade) to. Use it to switch to
    /// new behaviour at the same sequence on all replicas.
    #[inline]
    #[must_use]
    pub fn version(&self) -> u32 {
        self.header.version
    }

    /// Returns a new id. A stage's ids start at 1 and are unique, even across partitions and the workers of a
    /// shard.
    #[inline]
    pub fn next_id(&mut self) -> u64 {
        self.fail_if_before_reshard("next_id");
        let earlier_ids = self.ids;
        self.ids += 1;
        // The workers' ids interleave: the first worker of three has 1, 4, 7 and so on. So do the
        // partitions'.
        let in_partition = self.worker + earlier_ids * self.workers;
        in_partition * u64::from(self.partition.count) + u64::from(self.partition.index) + 1
    }

    /// Returns a pseudorandom number, seeded by the entry's time and sequence. Don't use it for secrets.
    pub fn random(&mut self) -> u64 {
        self.fail_if_before_reshard("random");
        // Each number is the hash of a counter, which starts from a new value for each entry. Stored logs
        // depend on this exact algorithm, so it must never change.
        let sequence = self.header.sequence;
        let state =
            if self.random.last_sequence != sequence { self.first_random_state() } else { self.random.state };
        self.random = Random { last_sequence: sequence, state: state.wrapping_add(1) };
        XxHash64::oneshot(self.seed, &state.to_le_bytes())
    }

    /// Returns the state from which the current entry's random numbers begin. Stored logs depend on this
    /// exact formula.
    #[inline]
    fn first_random_state(&self) -> u64 {
        // The simulator may shift all times in a log by `random_shift_nanos`, which is otherwise 0. Undo the
        // shift, so that the random numbers stay the same.
        let time = self.header.time.wrapping_sub_signed(self.random_shift_nanos);
        XxHash64::oneshot(self.seed ^ time, &self.header.sequence.to_le_bytes())
    }

    /// Fails the stage if the current entry is from before the stage's last reshard.
    ///
    /// `method` names the calling method, such as `next_id`. Its result depends on which worker runs it, so
    /// the workers after a reshard can't reproduce it for such an entry.
    #[inline]
    fn fail_if_before_reshard(&mut self, method: &'static str) {
        if self.header.sequence < self.resharded_at {
            self.fail(Fault::Resharded(method));
        }
    }

    /// Records a fault, which the stage reports once its handler has returned. The first fault stays.
    #[cold]
    fn fail(&mut self, fault: Fault) {
        self.has_changes = true;
        self.fault.get_or_insert(fault);
    }

    /// Sets a timer, or replaces the timer with this id.
    ///
    /// Timers fire between log entries. The service calls [`on_timer`](crate::State::on_timer) just before it
    /// handles the first later entry whose time is at or after `due`. If `on_timer` sets a timer that is
    /// already overdue, the new timer fires before that same entry.
    pub fn set_timer(&mut self, id: u64, due: SystemTime) {
        self.set_timer_nanos(id, nanos(due));
    }

    /// Sets a timer that is due this long after the current [time](Self::time).
    pub fn set_timer_after(&mut self, id: u64, delay: Duration) {
        // If a timer's handler sets the same timer again, the delay is at least 1 ns. That keeps the timer
        // from firing twice before the same entry.
        let is_repeating = self.firing.is_some_and(|firing| firing.id == id);
        let delay_nanos = if is_repeating { duration_nanos(delay).max(1) } else { duration_nanos(delay) };
        self.set_timer_nanos(id, self.header.time.saturating_add(delay_nanos));
    }

    fn set_timer_nanos(&mut self, id: u64, due: u64) {
        // The new timer must not inherit the depth of the timer that it replaces.
        self.chain_depths.remove(&id);
        let replays_earlier_release = !self.header.has(Header::STRICT);
        if replays_earlier_release {
            // The current entry was written by a release up to bfcde3e, which made an overdue timer wait for
            // a later entry. A replay must do the same.
            self.replace_timer(id, due.max(self.just_after_now()));
            return;
        }
        match self.firing {
            Some(setter) if due <= setter.due => self.chain_timer(id, setter),
            _ => self.replace_timer(id, due),
        }
    }

    /// Sets the timer `id` for the same instant as `setter`, the timer whose handler is running. So the new
    /// timer normally fires before the current entry too.
    fn chain_timer(&mut self, id: u64, setter: Firing) {
        // Timers that keep setting one another would hold up the entry forever. So if `setter` sets itself,
        // or the chain is too long, make the new timer wait for a later entry.
        let might_never_end = setter.id == id || setter.depth == MAX_CHAINED_TIMERS;
        if might_never_end {
            self.replace_timer(id, self.just_after_now());
            return;
        }
        self.chain_depths.insert(id, setter.depth + 1);
        self.replace_timer(id, setter.due);
    }

    /// Cancels any timer or scheduled call with this id, and sets a timer for exactly `due`.
    #[inline]
    fn replace_timer(&mut self, id: u64, due: u64) {
        self.cancel_timer(id);
        self.timers.set_plain(id, due);
    }

    #[inline]
    fn just_after_now(&self) -> u64 {
        self.header.time.saturating_add(1)
    }

    /// Adds the new due time of a scheduled call to the entry's outputs, with `NEVER` for a cancellation.
    /// This output is never published, but only hashed. The hash lets other builds and replicas check that
    /// they expect the same scheduled calls in the log.
    fn add_schedule_change(&mut self, id: u64, due: u64) {
        let id_and_due = u128::from(id) << 64 | u128::from(due);
        let payload = id_and_due.to_le_bytes();
        Output { sequence: self.header.sequence, recipient: Recipient::Schedule, payload: &payload }
            .encode(&mut self.outputs);
    }

    /// Sets a timer that calls the service with this input, or replaces the timer with this id. At `due`, the
    /// call is written to the log, before any call that is made later. It passes through all stages and
    /// effects, and its reply is dropped.
    ///
    /// If the value isn't of the service's input type, or can't be stored, the stage fails when its handler
    /// returns.
    pub fn schedule<I: Encode + 'static>(&mut self, id: u64, due: SystemTime, input: &I) {
        self.fail_if_before_reshard("schedule");
        let encoded = self.encode_scheduled(input);
        // The worker's time is held below `due` until the call reaches the worker. With a `due` in the past,
        // that would turn the time back. `time_floor` prevents that.
        self.timers.time_floor = self.header.time;
        match encoded {
            Ok(bytes) => {
                let due = self.due_of_scheduled(nanos(due));
                self.timers.set_call(id, due, bytes);
                self.add_schedule_change(id, due);
            }
            Err(error) => self.fail(Fault::Unstorable(format!("a scheduled call can't be logged: {error}"))),
        }
        self.has_changes = true;
    }

    /// Encodes the input of a scheduled call, or returns why the log wouldn't take it.
    fn encode_scheduled<I: 'static>(&mut self, input: &I) -> Result<Vec<u8>, String> {
        let InputEncoder { name: expected, encode } = self.input;
        let Some(encoded) = encode(&mut self.buffer, input) else {
            return Err(format!("it is a `{}`, and the service's input is `{expected}`", type_name::<I>()));
        };
        within_limit(encoded?, self.limits.max_input_bytes)
    }

    /// Returns the due time of a new scheduled call, which is usually the time that is `wanted`.
    #[inline]
    fn due_of_scheduled(&self, wanted: u64) -> u64 {
        if self.header.has(Header::SCHEDULED) && wanted <= self.timers.latest_arrived_due {
            // A scheduled call is scheduling another call, due no later than one that has already arrived.
            // Overdue calls are logged before the clients' calls, so a chain of them could keep the clients
            // waiting forever. Postpone the new call to just after the current time.
            return self.just_after_now();
        }
        wanted
    }

    /// Cancels a timer or a scheduled call. Returns false if no timer with this id is pending.
    pub fn cancel_timer(&mut self, id: u64) -> bool {
        self.has_changes = true;
        if self.timers.is_call(id) {
            self.add_schedule_change(id, NEVER);
        }
        self.timers.cancel(id)
    }

    /// Returns false while the service replays entries that a release up to bfcde3e wrote. In that release,
    /// `state_as_json!` never called `on_timer`, and a replay must behave the same.
    #[doc(hidden)]
    #[must_use]
    pub fn has_exact_timers(&self) -> bool {
        self.header.has(Header::STRICT)
    }

    /// Reports that the state has no handler for the timer that is firing.
    #[doc(hidden)]
    pub fn report_unhandled_timer(&mut self) {
        self.fail(Fault::UnhandledTimer);
    }

    /// Returns the time at which the timer with this id is due, if the timer is pending.
    #[must_use]
    pub fn timer(&self, id: u64) -> Option<SystemTime> {
        self.timers.due(id).map(time)
    }

    /// Adds an event to the service's output stream, exactly once.
    ///
    /// An event can't be stored if it is too large, or wouldn't read back the same. Then:
    ///
    /// - In a client's call, the service refuses the call, and no stage keeps that call's changes.
    /// - In any other call, or in a timer, the service stops.
    pub fn emit(&mut self, output: &(impl Encode + ?Sized)) {
        self.emit_any(None, output);
    }

    /// Like [`emit`](Self::emit), but gives the event a [key](disruptor_engine::Message::key).
    pub fn emit_with_key(&mut self, key: &str, output: &(impl Encode + ?Sized)) {
        self.emit_any(Some(key), output);
    }

    fn emit_any(&mut self, key: Option<&str>, output: &(impl Encode + ?Sized)) {
        self.has_changes = true;
        if let Err(error) = self.add_event(key, output) {
            self.fail(Fault::Unstorable(error));
        }
    }

    #[inline]
    fn add_event(&mut self, key: Option<&str>, event: &(impl Encode + ?Sized)) -> Result<(), String> {
        let is_from_earlier_release = !self.header.has(Header::STRICT);
        let is_checked_by_leader = self.header.has(Header::CHECKED);
        let needs_check = !is_from_earlier_release && !is_checked_by_leader;
        let buffer = &mut self.buffer;
        let encoded =
            if needs_check { codec::with_read_back(|| buffer.encode(event)) } else { buffer.encode(event) };
        let payload = encoded.map_err(|error| format!("an output can't be stored: {error}"))?;
        check_output_size(key, payload, self.limits.max_output_bytes)?;
        Output { sequence: self.header.sequence, recipient: Recipient::Stream(key), payload }
            .encode(&mut self.outputs);
        Ok(())
    }
}

#[inline]
fn check_output_size(key: Option<&str>, payload: &[u8], max_bytes: usize) -> Result<(), String> {
    let key_bytes = key.map_or(0, str::len);
    if key_bytes > MAX_KEY_BYTES {
        return Err(format!("an output's key has {key_bytes} bytes, and the maximum is {MAX_KEY_BYTES}"));
    }
    let bytes = payload.len() + key_bytes;
    if bytes > max_bytes {
        return Err(format!(
            "an output has {bytes} bytes, and the output stream's `max_event` allows {max_bytes}"
        ));
    }
    Ok(())
}
