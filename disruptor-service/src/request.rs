//! Calls and queries.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_journal::{Decode, EncodeBuffer, Sequence};
use futures_timer::Delay;

use crate::declaration::{Declaration, Keeps};
use crate::error::CallError;
use crate::gate::{Admission, Promised};
use crate::json;
use crate::pending::{Answer, Pending, promise};
use crate::shared::{RunHandle, Shared};
use crate::state::State;
use crate::sync::{catch, lock};

/// The retry interval for a request that can't be sent yet, unless the request is woken earlier.
const RETRY_INTERVAL: Duration = Duration::from_millis(2);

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
    timeout: Duration,
    after: Sequence,
}

/// The encoded inputs of a batch.
struct Inputs {
    bytes: Vec<u8>,
    /// A zero, and then the end of each input in `bytes`.
    ends: Vec<usize>,
}

impl<'a, D: Declaration> Request<'a, D> {
    pub(crate) fn new(shared: &'a Shared<D>) -> Self {
        Self { shared, id: None, timeout: shared.config.timeout, after: -1 }
    }

    /// Makes a single call safe to retry. A later call with the same id and input gets the same answer and
    /// changes nothing, even after a crash or a failover. The log remembers the ids of its last
    /// [`id_window`](crate::Options::id_window) entries.
    pub fn id(self, id: &'a str) -> Self {
        Self { id: Some(id), ..self }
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

    /// Calls the service, and waits for the reply. The reply arrives only after the input is durable.
    pub fn call(self, input: &D::Input) -> Result<Answer<D::Reply>, CallError> {
        self.send(input)?.wait()
    }

    /// Starts a call without waiting for the reply. The calls of one thread are applied in order.
    pub fn send(self, input: &D::Input) -> Result<Pending<D::Reply>, CallError> {
        BUFFER.with_borrow_mut(|buffer| {
            let input = encode::<D>(buffer, input)?;
            self.retry(|deadline| self.try_send(input, deadline))
        })
    }

    /// Like [`call`](Self::call), for a task on any executor.
    pub async fn call_async(self, input: &D::Input) -> Result<Answer<D::Reply>, CallError> {
        let input = BUFFER.with_borrow_mut(|buffer| encode::<D>(buffer, input).map(<[u8]>::to_vec))?;
        self.call_encoded_async(&input).await
    }

    /// Like [`call_async`](Self::call_async), for an input that is already encoded. Check the bytes first:
    /// an input that can't be decoded stops the service.
    pub async fn call_encoded_async(self, input: &[u8]) -> Result<Answer<D::Reply>, CallError> {
        self.retry_async(|deadline| self.try_send(input, deadline)).await?.await
    }

    /// Makes several calls with consecutive sequences, and waits for all replies. A batch isn't a transaction:
    /// after a crash, the log may hold only its first calls.
    pub fn call_batch(self, inputs: &[D::Input]) -> Result<Answer<Vec<D::Reply>>, CallError> {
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
        self.retry_async(|deadline| self.try_send_batch(&inputs, deadline)).await?.await
    }

    /// Reads a stage's state, on that stage's thread. The query isn't written to the log. On the leader, the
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
        let mut read = Some(read);
        self.retry(|deadline| self.try_query((STAGE, 0), &mut read, deadline))?.wait()
    }

    /// Like [`query`](Self::query), for a task on any executor.
    pub async fn query_async<S: State, T: Send + 'static, const STAGE: usize>(
        self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<Answer<T>, CallError>
    where
        D: Keeps<S, STAGE>,
    {
        const { assert!(D::STAGES[STAGE].workers == 1, "this stage is a shard: use `query_workers_async`") };
        let mut read = Some(read);
        self.retry_async(|deadline| self.try_query((STAGE, 0), &mut read, deadline)).await?.await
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
        pending.into_iter().map(Pending::wait).collect::<Result<_, _>>().map(combine)
    }

    /// Like [`query_workers`](Self::query_workers), for a task on any executor.
    pub async fn query_workers_async<S: State, T: Send + 'static, const STAGE: usize>(
        self,
        read: impl Fn(&S) -> T + Send + Sync + 'static,
    ) -> Result<Answer<Vec<T>>, CallError>
    where
        D: Keeps<S, STAGE>,
    {
        let (read, mut answers) = (Arc::new(read), Vec::new());
        for pending in self.retry_async(|deadline| self.try_query_workers(STAGE, &read, deadline)).await? {
            answers.push(pending.await?);
        }
        Ok(combine(answers))
    }

    fn encode_batch(&self, inputs: &[D::Input]) -> Result<Inputs, CallError> {
        if self.id.is_some() {
            let reason = "an id belongs to one call: use `send` with an id for each call".to_owned();
            return Err(CallError::Invalid { reason });
        }
        let mut encoded = Inputs { bytes: Vec::new(), ends: Vec::with_capacity(inputs.len() + 1) };
        encoded.ends.push(0);
        BUFFER.with_borrow_mut(|buffer| {
            for input in inputs {
                let input = encode::<D>(buffer, input)?;
                if encoded.bytes.is_empty() {
                    // Use the size of the first input to estimate the size of the other inputs.
                    encoded.bytes.reserve(input.len().min(256) * inputs.len());
                }
                encoded.bytes.extend_from_slice(input);
                encoded.ends.push(encoded.bytes.len());
            }
            Ok(encoded)
        })
    }

    fn try_send(&self, input: &[u8], deadline: Option<Instant>) -> Result<Pending<D::Reply>, CallError> {
        if self.id == Some("") {
            return Err(CallError::Invalid {
                reason: "the id is empty: use a unique id, or none".to_owned(),
            });
        }
        let (promise, pending) = promise(deadline);
        self.admit(std::iter::once(input), Promised::One(promise)).map(|()| pending)
    }

    fn try_send_batch(
        &self,
        Inputs { bytes, ends }: &Inputs,
        deadline: Option<Instant>,
    ) -> Result<Pending<Vec<D::Reply>>, CallError> {
        let (promise, pending) = promise(deadline);
        let inputs = ends.windows(2).map(|ends| &bytes[ends[0]..ends[1]]);
        match inputs.len() {
            0 => promise.complete(Ok(Answer::new(self.shared.gate.processed(), Vec::new()))),
            count => self.admit(inputs, Promised::Batch(promise, Vec::with_capacity(count)))?,
        }
        Ok(pending)
    }

    fn admit<'i>(
        &self,
        inputs: impl ExactSizeIterator<Item = &'i [u8]> + Clone,
        promise: Promised<D::Reply>,
    ) -> Result<(), CallError> {
        match self.shared.gate.admit(self.id, inputs, promise) {
            Ok(Admission::New) => {}
            Ok(Admission::Retry) => lock(&self.shared.current).run.iter().for_each(|run| run.send_marker()),
            Err(CallError::Closed) => return Err(self.shared.refusal()),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Returns the current run, if its state is recent enough for this request.
    pub(crate) fn queried_run(&self) -> Result<Arc<RunHandle>, CallError> {
        let run = self.shared.readable_run()?;
        if self.shared.gate.processed() > self.after { Ok(run) } else { Err(CallError::Recovering) }
    }

    /// Takes the closure out of `read` only if the query is sent.
    pub(crate) fn try_query<S: State, T: Send + 'static>(
        &self,
        (stage, worker): (usize, usize),
        read: &mut Option<impl FnOnce(&S) -> T + Send + 'static>,
        deadline: Option<Instant>,
    ) -> Result<Pending<T>, CallError> {
        let run = self.queried_run()?;
        if run.ports.peers.get().is_some_and(|peers| peers.runs(stage)) {
            let name = D::STAGES[stage].name;
            let reason = format!("a closure can't be sent to the process that runs `{name}`: use `ask`");
            return Err(CallError::Invalid { reason });
        }
        let (read, (promise, pending)) = (read.take().expect("a query is sent once"), promise(deadline));
        lock(&run.ports.workers[run.ports.worker(stage, worker)].queries).push(Box::new(
            |state, sequence| {
                let state = state.downcast_ref().expect("the declaration names this type");
                let value = catch(|| read(state)).map_err(|reason| CallError::QueryPanicked { reason });
                promise.complete(value.map(|value| Answer::new(sequence, value)));
            },
        ));
        run.send_marker();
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
            self.try_query((stage, worker), &mut Some(move |state: &S| read(state)), deadline)
        };
        (0..D::STAGES[stage].workers).map(send).collect()
    }

    /// Retries until the service accepts the request, or until the deadline.
    pub(crate) fn retry<T>(
        &self,
        mut attempt: impl FnMut(Option<Instant>) -> Result<T, CallError>,
    ) -> Result<T, CallError> {
        let deadline = Instant::now().checked_add(self.timeout);
        let mut result = attempt(deadline);
        while must_wait(&result, deadline) {
            self.shared.wait(Some(Instant::now() + RETRY_INTERVAL), || {
                result = attempt(deadline);
                (!must_wait(&result, deadline)).then_some(())
            });
        }
        result
    }

    pub(crate) async fn retry_async<T>(
        &self,
        mut attempt: impl FnMut(Option<Instant>) -> Result<T, CallError>,
    ) -> Result<T, CallError> {
        let deadline = Instant::now().checked_add(self.timeout);
        let mut delay = RETRY_INTERVAL;
        loop {
            match attempt(deadline) {
                result if !must_wait(&result, deadline) => return result,
                _ => {}
            }
            Delay::new(delay).await;
            // Back off, because thousands of tasks may be polling during a long recovery.
            delay = (delay + RETRY_INTERVAL).min(10 * RETRY_INTERVAL);
        }
    }
}

fn must_wait<T>(result: &Result<T, CallError>, deadline: Option<Instant>) -> bool {
    matches!(result, Err(CallError::Busy | CallError::Recovering))
        && deadline.is_none_or(|it| Instant::now() < it)
}

fn encode<'b, D: Declaration>(buffer: &'b mut EncodeBuffer, input: &D::Input) -> Result<&'b [u8], CallError> {
    let invalid = |error| CallError::Invalid { reason: format!("the input can't be encoded: {error}") };
    let encoded = buffer.encode(input).map_err(invalid)?;
    if json::may_be_lossy(encoded) {
        // Check that the input can be decoded again. Once it is in the log, an undecodable input would stop
        // the service for all callers.
        D::input(&mut D::event()).decode(encoded).map_err(invalid)?;
    }
    Ok(encoded)
}

pub(crate) fn combine<T>(answers: Vec<Answer<T>>) -> Answer<Vec<T>> {
    let sequence = answers.iter().map(|answer| answer.sequence).min().unwrap_or(-1);
    Answer::new(sequence, answers.into_iter().map(|answer| answer.value).collect())
}
