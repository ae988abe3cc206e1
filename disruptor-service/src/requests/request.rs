//! Calls and queries.
//!
//! The gate never blocks. It refuses a call with `Busy` instead, and the request tries again when the service
//! has made progress or entered another phase.

use std::borrow::Cow;
use std::cell::RefCell;

use std::sync::Arc;

use std::time::{Duration, Instant};

use disruptor_journal::{EncodeBuffer, Sequence};
use event_listener::Listener;
use futures_timer::Delay;
use futures_util::future::{Either, select};

use crate::base::declaration::{Declaration, Keeps};
use crate::base::error::CallError;
use crate::base::identity::Caller;
use crate::base::sync::{catch_panic, lock};
use crate::calls::gate::Admission;
use crate::calls::pending::{Answer, Deadline, Pending, promise};
use crate::calls::retry::{Body, Claim, Sent, UnverifiedClaim};
use crate::handler::state::State;
use crate::ring::ports::Ports;
use crate::run::shared::Shared;
use crate::stages::first_slot_held_by_own_effect;
use crate::stored::codec::{InputChecker, encode_input, is_same_input};

/// How often an effect that waits for its own service checks whether it is what holds the service up.
const EFFECT_CHECK_INTERVAL: Duration = Duration::from_millis(2);

/// The first input of a batch reserves at most this much for each of the others.
const MAX_ESTIMATED_INPUT_BYTES: usize = 256;

thread_local! {
    static BUFFER: RefCell<EncodeBuffer> = RefCell::new(EncodeBuffer::new());
}

/// A call or a query with options: `service.request().id("order-7").timeout(second).call(&input)`.
///
/// If the service is recovering or has too many calls in flight, a request waits until its deadline. Every
/// method returns a [`CallError`] if there is no answer.
#[must_use = "a request does nothing until you call `call`, `send` or `query`"]
pub struct Request<'a, D: Declaration> {
    shared: &'a Shared<D>,
    id: Option<&'a str>,
    caller: Option<&'a Caller>,
    timeout: Duration,
    after: Sequence,
    arrived: Option<Instant>,
}

/// The encoded inputs of a batch.
struct Inputs {
    bytes: Vec<u8>,
    /// A zero, and then the end of each input in `bytes`.
    offsets: Vec<usize>,
}

impl<'a, D: Declaration> Request<'a, D> {
    pub(crate) fn new(shared: &'a Shared<D>) -> Self {
        // A query waits until the entry `after` is processed. Sequences start at 0, so -1 means no wait.
        let after = -1;
        Self { shared, id: None, caller: None, timeout: shared.config.timeout, after, arrived: None }
    }

    /// Makes a single call safe to retry. A later call with the same id and input gets the same answer and
    /// changes nothing, even after a crash or a failover. Inputs are the same if they decode to the same
    /// value, in any order of their maps and hash sets. The log remembers an id for its
    /// [`id_time`](crate::Options::id_time), an hour by default. If more than
    /// [`id_window`](crate::Options::id_window) entries have followed the call, a retry may get
    /// [`ReplyUnavailable`](CallError::ReplyUnavailable) instead of the answer.
    pub fn id(self, id: &'a str) -> Self {
        Self { id: Some(id), ..self }
    }

    /// Says who makes the call, which your program must have verified. Stages get it from
    /// [`Context::caller`](crate::Context::caller).
    ///
    /// The caller also affects the [ids](Self::id) that make calls safe to retry:
    /// - Each end user has its own set of ids.
    /// - The holders of a server's tokens all share one set. If one token repeats another token's id, the
    ///   call gets [`CallError::IdReused`].
    pub fn caller(self, caller: &'a Caller) -> Self {
        Self { caller: Some(caller), ..self }
    }

    #[inline]
    fn caller_text(&self) -> Option<&'a str> {
        self.caller.map(Caller::as_str)
    }

    /// Returns the call's id as the log stores it, or `None` if the call has no id.
    fn logged_id(&self) -> Option<Cow<'a, str>> {
        let id = self.id?;
        Some(match self.caller {
            // Each user has its own ids, so add the user in front: `5 user:alice order-7`. The name's length
            // (5) keeps the ids of two users from colliding. Other callers can't forge this form over HTTP,
            // because an `Idempotency-Key` can't contain a space.
            Some(user) if user.is_user() => Cow::Owned(format!("{} {user} {id}", user.name().len())),
            _ => Cow::Borrowed(id),
        })
    }

    /// Sets how long the request may take, instead of the service's [default](crate::Builder::timeout).
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Makes a query wait until this replica has processed the entry with this sequence. Pass the sequence of
    /// your last call to read your own writes on a standby.
    pub fn after(self, sequence: Sequence) -> Self {
        Self { after: sequence, ..self }
    }

    /// Sets when the call was first tried. It then waits only for the scheduled calls that were due by then.
    #[doc(hidden)]
    pub fn arrived(self, at: Instant) -> Self {
        Self { arrived: Some(at), ..self }
    }

    /// Calls the service, and waits for the reply. The reply arrives only after the input is durable.
    pub fn call(self, input: &D::Input) -> Result<Answer<D::Reply>, CallError> {
        self.check_own_effect()?;
        self.send(input)?.wait()
    }

    /// Starts a call without waiting for the reply. The calls of one thread are applied in order.
    pub fn send(self, input: &D::Input) -> Result<Pending<D::Reply>, CallError> {
        BUFFER.with_borrow_mut(|buffer| {
            let input = encode_input::<D>(buffer, input).map_err(invalid)?;
            if let Some(pending) = self.try_send_without_id(input) {
                return Ok(pending);
            }
            let body = None;
            let sent = self.retry(|deadline| self.try_send(input, body, deadline))?;
            sent.into_verified_pending()
        })
    }

    /// The fast path, which doesn't read the clock. After `None`, the usual path waits or reports the error.
    #[inline]
    fn try_send_without_id(&self, input: &[u8]) -> Option<Pending<D::Reply>> {
        if self.id.is_some() {
            return None;
        }
        self.shared.gate.admit(input, self.caller_text(), self.arrived, Deadline::After(self.timeout)).ok()
    }

    /// Like [`call`](Self::call), for a task on any executor.
    pub async fn call_async(self, input: &D::Input) -> Result<Answer<D::Reply>, CallError> {
        self.start_call(input).await
    }

    /// Tries at once to send a call, and returns the future of its outcome. That future is small, because
    /// with thousands of tasks, each of its cache lines is a miss.
    #[inline]
    pub(crate) fn start_call(
        self,
        input: &D::Input,
    ) -> impl Future<Output = Result<Answer<D::Reply>, CallError>> + use<'a, D> {
        let sent = self.check_own_effect().and_then(|()| {
            BUFFER.with_borrow_mut(|buffer| {
                let input = encode_input::<D>(buffer, input).map_err(invalid)?;
                Ok(self.try_send_without_id(input).ok_or_else(|| input.to_vec()))
            })
        });
        let unsent = match sent {
            Ok(Ok(pending)) => return Either::Left(pending),
            Ok(Err(input)) => Ok(input),
            Err(error) => Err(error),
        };
        Either::Right(Box::pin(async move { self.call_checked_async(&unsent?).await }))
    }

    /// Like [`call_async`](Self::call_async), for an input that is already encoded.
    pub async fn call_encoded_async(self, input: &[u8]) -> Result<Answer<D::Reply>, CallError> {
        InputChecker::<D>::new().check(input).map_err(invalid)?;
        self.check_own_effect()?;
        self.call_checked_async(input).await
    }

    /// Makes a call whose encoded input is known to be valid.
    async fn call_checked_async(self, input: &[u8]) -> Result<Answer<D::Reply>, CallError> {
        self.retry_async(|deadline| self.try_send(input, None, deadline)).await?.answer().await
    }

    /// Tries once to send the input that a server has parsed from a body, without blocking. The returned
    /// future has no timeout.
    ///
    /// If the body didn't parse, `input` is the parser's error. An earlier build may have accepted that body,
    /// so the call counts as a retry if the log has its id. Otherwise it fails with that error.
    #[doc(hidden)]
    pub fn send_parsed(
        self,
        body: Body<'_>,
        input: Result<&D::Input, &str>,
    ) -> Result<impl Future<Output = Result<Answer<D::Reply>, CallError>> + Send + use<D>, CallError> {
        let sent = BUFFER.with_borrow_mut(|buffer| {
            let input = match input {
                Ok(input) => input,
                Err(reason) => return self.try_send_invalid(reason, body),
            };
            let deadline = None;
            let is_whole = |encoded| match body.as_json() {
                Some(json) => self.shared.input_codec.check_nothing_dropped(json, encoded).map(|()| encoded),
                None => Ok(encoded),
            };
            match encode_input::<D>(buffer, input).and_then(is_whole) {
                Ok(encoded) => self.try_send(encoded, Some(body), deadline),
                Err(reason) => self.try_send_invalid(&reason, body),
            }
        });
        sent.map(Sent::answer)
    }

    /// Makes several calls with consecutive sequences, and waits for all replies. A batch isn't a
    /// transaction: after a crash, the log may hold only its first calls.
    pub fn call_batch(self, inputs: &[D::Input]) -> Result<Answer<Vec<D::Reply>>, CallError> {
        self.check_own_effect()?;
        self.send_batch(inputs)?.wait()
    }

    /// Starts a batch of calls without waiting for the replies. This is the fastest way to call a service.
    pub fn send_batch(self, inputs: &[D::Input]) -> Result<Pending<Vec<D::Reply>>, CallError> {
        let inputs = self.encode_batch(inputs)?;
        self.retry(|deadline| self.try_send_batch(&inputs, deadline))
    }

    /// Like [`call_batch`](Self::call_batch), for a task on any executor.
    pub async fn call_batch_async(self, inputs: &[D::Input]) -> Result<Answer<Vec<D::Reply>>, CallError> {
        let inputs = self.encode_batch(inputs)?;
        self.check_own_effect()?;
        self.retry_async(|deadline| self.try_send_batch(&inputs, deadline)).await?.await
    }

    /// Reads a stage's state between two calls. The query isn't written to the log. On the leader, the
    /// query sees every call that was answered before the query was sent. Calls wait while the query runs, so
    /// keep it short.
    pub fn query<S: State, T: Send + 'static, const STAGE: usize>(
        self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<Answer<T>, CallError>
    where
        D: Keeps<S, STAGE>,
    {
        const { assert!(D::STAGES[STAGE].workers == 1, "this stage is a shard: use `query_workers`") };
        let mut read = Some(|state: &S, _| read(state));
        self.retry(|deadline| self.try_query(STAGE, 0, &mut read, deadline))?.wait()
    }

    /// Like [`query`](Self::query), for a task on any executor.
    pub async fn query_async<S: State, T: Send + 'static, const STAGE: usize>(
        self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<Answer<T>, CallError>
    where
        D: Keeps<S, STAGE>,
    {
        self.query_with_sequence_async(|state, _| read(state)).await
    }

    /// Like [`query_async`](Self::query_async), and `read` also gets the sequence of its answer.
    #[doc(hidden)]
    pub async fn query_with_sequence_async<S: State, T: Send + 'static, const STAGE: usize>(
        self,
        read: impl FnOnce(&S, Sequence) -> T + Send + 'static,
    ) -> Result<Answer<T>, CallError>
    where
        D: Keeps<S, STAGE>,
    {
        const { assert!(D::STAGES[STAGE].workers == 1, "this stage is a shard: use `query_workers_async`") };
        let mut read = Some(read);
        self.retry_async(|deadline| self.try_query(STAGE, 0, &mut read, deadline)).await?.await
    }

    /// Runs a [query](Self::query) on every worker of a shard, and returns the results in worker order. The
    /// workers may be at different sequences. The answer reports the lowest of these sequences.
    pub fn query_workers<S: State, T: Send + 'static, const STAGE: usize>(
        self,
        read: impl Fn(&S) -> T + Send + Sync + 'static,
    ) -> Result<Answer<Vec<T>>, CallError>
    where
        D: Keeps<S, STAGE>,
    {
        let read = Arc::new(read);
        let pending = self.retry(|deadline| self.try_query_workers(STAGE, &read, deadline))?;
        let answers = pending.into_iter().map(Pending::wait).collect::<Result<Vec<_>, CallError>>()?;
        Ok(combine(answers))
    }

    /// Like [`query_workers`](Self::query_workers), for a task on any executor.
    pub async fn query_workers_async<S: State, T: Send + 'static, const STAGE: usize>(
        self,
        read: impl Fn(&S) -> T + Send + Sync + 'static,
    ) -> Result<Answer<Vec<T>>, CallError>
    where
        D: Keeps<S, STAGE>,
    {
        let read = Arc::new(read);
        let mut answers = Vec::new();
        for pending in self.retry_async(|deadline| self.try_query_workers(STAGE, &read, deadline)).await? {
            answers.push(pending.await?);
        }
        Ok(combine(answers))
    }

    /// Encodes the inputs into one buffer. Fails if one of them wouldn't read back the same, or if the
    /// request has an id.
    fn encode_batch(&self, inputs: &[D::Input]) -> Result<Inputs, CallError> {
        if self.id.is_some() {
            let reason = "an id belongs to one call: use `send` with an id for each call".to_owned();
            return Err(CallError::Invalid { reason });
        }
        let mut encoded = Inputs { bytes: Vec::new(), offsets: Vec::with_capacity(inputs.len() + 1) };
        encoded.offsets.push(0);
        let mut checker = InputChecker::<D>::new();
        BUFFER.with_borrow_mut(|buffer| {
            for input in inputs {
                let input = checker.encode(buffer, input).map_err(invalid)?;
                if encoded.bytes.is_empty() {
                    let bytes_per_input = input.len().min(MAX_ESTIMATED_INPUT_BYTES);
                    encoded.bytes.reserve(bytes_per_input * inputs.len());
                }
                encoded.bytes.extend_from_slice(input);
                encoded.offsets.push(encoded.bytes.len());
            }
            Ok(encoded)
        })
    }

    /// Tries once to send a call with this encoded input, without blocking. If a server has parsed the input
    /// from an HTTP request, `body` is that request's body.
    ///
    /// If the log already has the call's id, but with other bytes, this sets `Sent::unverified`. The caller
    /// must then compare this call with the logged call before it uses the reply.
    fn try_send(
        &self,
        input: &[u8],
        body: Option<Body<'_>>,
        deadline: Option<Instant>,
    ) -> Result<Sent<D::Reply>, CallError> {
        self.check_id()?;
        match self.admit(input, body, deadline) {
            Ok((pending, Admission::New)) => Ok(Sent { pending, unverified: None }),
            Ok((pending, Admission::Retry)) => {
                // A retry adds no entry to the log, so only a marker makes the collector answer it.
                self.shared.send_marker();
                Ok(Sent { pending, unverified: None })
            }
            // The log has this id with different bytes, which may still encode the same input.
            Err(CallError::IdReused { .. }) => {
                let retry = self.try_send_as_retry(Ok(input), body, deadline)?;
                // `None` means that the log has forgotten the id meanwhile. `Busy` makes the caller try
                // again, and the call then counts as new.
                retry.ok_or(CallError::Busy)
            }
            Err(error) => Err(self.shared.explain_closed(error)),
        }
    }

    /// Handles a request whose body this build can't parse or encode as an input. An earlier build may have
    /// accepted the same request, so it counts as a retry if the log knows its id. Otherwise it fails with
    /// `reason`.
    #[cold]
    fn try_send_invalid(&self, reason: &str, body: Body<'_>) -> Result<Sent<D::Reply>, CallError> {
        self.check_id()?;
        let deadline = None;
        let retry = self.try_send_as_retry(Err(reason), Some(body), deadline)?;
        retry.ok_or_else(|| invalid(reason.to_owned()))
    }

    #[inline]
    fn check_id(&self) -> Result<(), CallError> {
        if self.id == Some("") {
            return Err(invalid("the id is empty: use a unique id, or none".to_owned()));
        }
        Ok(())
    }

    /// Passes a call to the gate. `body` is the HTTP body from which a server has parsed `input`, if any.
    #[inline]
    fn admit(
        &self,
        input: &[u8],
        body: Option<Body<'_>>,
        deadline: Option<Instant>,
    ) -> Result<(Pending<D::Reply>, Admission), CallError> {
        let gate = &self.shared.gate;
        let arrived = self.arrival(deadline);
        let caller = self.caller_text();
        if let Some(id) = self.logged_id() {
            // Only a call with an id can be a retry. The body's hash is logged with the call, so that a later
            // retry with the same body is recognized.
            return gate.admit_once(&id, body.map(Body::hash), input, caller, arrived, deadline);
        }
        let pending = gate.admit(input, caller, arrived, Deadline::At(deadline))?;
        Ok((pending, Admission::New))
    }

    /// Treats this call as a retry: asks for the reply of the logged call with the same id, and logs nothing.
    /// Returns `None` if the log has no such call.
    ///
    /// `input` is this call's encoded input, or the reason why it couldn't be parsed or encoded.
    #[cold]
    fn try_send_as_retry(
        &self,
        input: Result<&[u8], &str>,
        body: Option<Body<'_>>,
        deadline: Option<Instant>,
    ) -> Result<Option<Sent<D::Reply>>, CallError> {
        let Some(id) = self.logged_id() else { return Ok(None) };
        let (promise, pending) = promise(deadline);
        let gate = &self.shared.gate;
        let logged_at = gate.admit_retry(&id, promise).map_err(|error| self.shared.explain_closed(error))?;
        let Some(sequence) = logged_at else { return Ok(None) };
        // A retry adds no entry to the log, so only a marker makes the collector answer it.
        self.shared.send_marker();
        // So far only the ids match. Before the reply is used, this call must be compared with the logged
        // call.
        let log = self.shared.log().ok_or_else(|| self.shared.refusal())?;
        let claim = Claim {
            id: id.into_owned(),
            caller: self.caller.cloned(),
            sequence,
            input: input.map(<[u8]>::to_vec).map_err(str::to_owned),
            body: body.map(|body| body.bytes().to_vec()),
            is_same_input: is_same_input::<D>,
        };
        let unverified = UnverifiedClaim { claim, log, reader: Arc::clone(&gate.reader), deadline };
        Ok(Some(Sent { pending, unverified: Some(Box::new(unverified)) }))
    }

    fn try_send_batch(
        &self,
        Inputs { bytes, offsets }: &Inputs,
        deadline: Option<Instant>,
    ) -> Result<Pending<Vec<D::Reply>>, CallError> {
        let gate = &self.shared.gate;
        let inputs = offsets.windows(2).map(|bounds| &bytes[bounds[0]..bounds[1]]);
        if inputs.len() == 0 {
            // An empty batch logs nothing, and is answered at once.
            let (promise, pending) = promise(deadline);
            promise.complete(Ok(Answer::new(gate.processed(), Vec::new())));
            return Ok(pending);
        }
        gate.admit_batch(inputs, self.caller_text(), self.arrival(deadline), deadline)
            .map_err(|error| self.shared.explain_closed(error))
    }

    /// Returns when the request was first tried. Scheduled calls that were due by then are logged before this
    /// call. `None` means that the time is unknown, and counts as the current time.
    fn arrival(&self, deadline: Option<Instant>) -> Option<Instant> {
        // `deadline` is the time of the first attempt plus `self.timeout`.
        self.arrived.or_else(|| deadline?.checked_sub(self.timeout))
    }

    /// Fails if this thread runs one of the service's own effects, and waiting for a reply could deadlock.
    fn check_own_effect(&self) -> Result<(), CallError> {
        let Some(first_unreleased) = first_slot_held_by_own_effect(&self.shared.signals) else {
            return Ok(());
        };
        // The ring can't reuse the slots from `first_unreleased` on until the effect's handler returns. A
        // long backlog can fill the other slots before the new call gets one. Then the call waits for the
        // handler, while the handler waits for the call's reply.
        if self.has_long_backlog(first_unreleased) {
            let reason =
                "an effect can't wait for its own service while calls wait for the effect: use `follow_up`";
            return Err(invalid(reason.to_owned()));
        }
        Ok(())
    }

    /// Whether the log's entries from the sequence `from` on are enough to block the feeder.
    fn has_long_backlog(&self, from: Sequence) -> bool {
        let current = lock(&self.shared.current);
        let backlog = current.streams.as_ref().map_or(0, |streams| streams.log.next_sequence() - from);
        let Some(run) = &current.run else { return false };
        // The feeder may wait until half of the ring is free, so half a ring of entries is enough.
        backlog >= (run.monitor.ring_size() / 2) as Sequence
    }

    /// Fails with `Recovering` until this replica has processed the entry `self.after`.
    pub(crate) fn queried_ports(&self) -> Result<Arc<Ports>, CallError> {
        self.shared.queried_ports(self.after)
    }

    /// Tries once to queue a query for a worker. It takes the closure out of `read` only if that succeeds, so
    /// that another attempt can use the closure.
    pub(crate) fn try_query<S: State, T: Send + 'static>(
        &self,
        stage: usize,
        worker: usize,
        read: &mut Option<impl FnOnce(&S, Sequence) -> T + Send + 'static>,
        deadline: Option<Instant>,
    ) -> Result<Pending<T>, CallError> {
        let ports = self.queried_ports()?;
        if ports.peers.get().is_some_and(|peers| peers.runs(stage)) {
            let name = D::STAGES[stage].name;
            let reason = format!("a closure can't be sent to the process that runs `{name}`: use `ask`");
            return Err(CallError::Invalid { reason });
        }
        let read = read.take().expect("a query is sent once");
        let (promise, pending) = promise(deadline);
        let port = &ports.workers[ports.worker_index(stage, worker)];
        port.query_desk.push(Box::new(|state, sequence| {
            let state = state.downcast_ref().expect("the declaration names this type");
            let value =
                catch_panic(|| read(state, sequence)).map_err(|reason| CallError::QueryPanicked { reason });
            promise.complete(value.map(|value| Answer::new(sequence, value)));
        }));
        // A busy worker runs the query after its batch. For an idle one, the query thread runs it.
        ports.query_thread.wake();
        Ok(pending)
    }

    fn try_query_workers<S: State, T: Send + 'static>(
        &self,
        stage: usize,
        read: &Arc<impl Fn(&S) -> T + Send + Sync + 'static>,
        deadline: Option<Instant>,
    ) -> Result<Vec<Pending<T>>, CallError> {
        let send = |worker| {
            let read = Arc::clone(read);
            self.try_query(stage, worker, &mut Some(move |state: &S, _| read(state)), deadline)
        };
        (0..D::STAGES[stage].workers).map(send).collect()
    }

    /// Repeats `try_once` while the service is busy or recovering, until the deadline. An effect that would
    /// deadlock by waiting for its own service fails instead.
    pub(crate) fn retry<T>(
        &self,
        mut try_once: impl FnMut(Option<Instant>) -> Result<T, CallError>,
    ) -> Result<T, CallError> {
        let deadline = Instant::now().checked_add(self.timeout);
        loop {
            let result = self.attempt(|| try_once(deadline));
            if !must_wait(&result, deadline) {
                return result;
            }
            // If this thread runs one of the service's effects, the service may be busy because it waits for
            // that effect. Fail then, instead of waiting.
            if matches!(result, Err(CallError::Busy)) {
                self.check_own_effect()?;
            }
            // `changed` reports only changes from here on. The service may have become ready since the last
            // attempt, so try once more before waiting.
            let changed = self.shared.gate.changed.listen();
            let result = self.attempt(|| try_once(deadline));
            if !must_wait(&result, deadline) {
                return result;
            }
            let retry_at = self.retry_interval().map(|interval| Instant::now() + interval);
            match retry_at.into_iter().chain(deadline).min() {
                Some(time) => drop(changed.wait_deadline(time)),
                None => changed.wait(),
            }
        }
    }

    /// Calls `try_once`. While a server is about to start the service for the first time, this turns `Closed`
    /// and `NotLeader` into `Recovering`, so that the request waits for the start.
    #[inline]
    fn attempt<T>(&self, try_once: impl FnOnce() -> Result<T, CallError>) -> Result<T, CallError> {
        // Read the flag before the attempt. The service could refuse the attempt, and then start and clear
        // the flag. If the flag were read afterwards, the request would fail although the service runs.
        let is_about_to_start = self.shared.signals.is_about_to_start.get();
        match try_once() {
            Err(CallError::Closed | CallError::NotLeader) if is_about_to_start => Err(CallError::Recovering),
            result => result,
        }
    }

    /// Returns how long a refused request may sleep before it tries again. `None` means that it may sleep
    /// until the service signals a change.
    fn retry_interval(&self) -> Option<Duration> {
        let is_own_effect = first_slot_held_by_own_effect(&self.shared.signals).is_some();
        // Poll for room in a full log. An effect that waits for its own service must also keep checking for
        // a deadlock.
        self.shared.gate.retry_interval().or(is_own_effect.then_some(EFFECT_CHECK_INTERVAL))
    }

    /// Repeats `try_once` while the service is busy or recovering, until the deadline. This is
    /// [`retry`](Self::retry) for a task, with two differences:
    /// - It doesn't wait for a service that has yet to start.
    /// - It doesn't check whether an effect would deadlock by waiting for its own service. The async methods
    ///   that make calls run `check_own_effect` once, before they get here.
    pub(crate) async fn retry_async<T>(
        &self,
        mut try_once: impl FnMut(Option<Instant>) -> Result<T, CallError>,
    ) -> Result<T, CallError> {
        let deadline = Instant::now().checked_add(self.timeout);
        // The first attempt doesn't listen for changes, because listening allocates.
        if let result = try_once(deadline)
            && !must_wait(&result, deadline)
        {
            return result;
        }
        let mut timer: Option<Delay> = None;
        loop {
            // Listen before the attempt, so that no change after it is missed.
            let changed = self.shared.gate.changed();
            if let result = try_once(deadline)
                && !must_wait(&result, deadline)
            {
                return result;
            }
            if timer.is_none() {
                timer =
                    deadline.map(|deadline| Delay::new(deadline.saturating_duration_since(Instant::now())));
            }
            match &mut timer {
                Some(timer) => drop(select(timer, changed).await),
                None => changed.await,
            }
        }
    }
}

/// Returns true if the refusal is temporary, and the deadline leaves time for another attempt.
fn must_wait<T>(result: &Result<T, CallError>, deadline: Option<Instant>) -> bool {
    matches!(result, Err(CallError::Busy | CallError::Recovering))
        && deadline.is_none_or(|deadline| Instant::now() < deadline)
}

fn invalid(reason: String) -> CallError {
    CallError::Invalid { reason }
}

/// Merges the answers of a shard's workers into one, which has the lowest of their sequences.
pub(crate) fn combine<T>(answers: Vec<Answer<T>>) -> Answer<Vec<T>> {
    let before_first_entry = -1;
    let sequence = answers.iter().map(|answer| answer.sequence).min().unwrap_or(before_first_entry);
    Answer::new(sequence, answers.into_iter().map(|answer| answer.value).collect())
}
