//! A service with the conversions between HTTP bodies and its own types.

use std::any::{Any, TypeId};
use std::cell::RefCell;
use std::fmt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::Stream;
use disruptor_journal::EncodeBuffer;
use disruptor_runtime::{Monitor, Sequence};
use disruptor_service::{
    Answer, BoxError, CallError, Declaration, Decode, Error, FailureKind, Isolation, Keeps, Phase, Service,
    StageInfo, State, Status,
};
use disruptor_topology::Topology;
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

type Parse<T> = Box<dyn Fn(&[u8]) -> Result<T, BoxError> + Send + Sync>;
type Respond<T> = Box<dyn Fn(Answer<T>) -> Result<Vec<u8>, RequestError> + Send + Sync>;
type Query<D> =
    Box<dyn Fn(Service<D>, &[u8], QueryLimits) -> Result<Responding<'static>, RequestError> + Send + Sync>;

/// A request that the service has accepted. It resolves to the body of the response.
pub(crate) type Responding<'a> = BoxFuture<'a, Result<Vec<u8>, RequestError>>;

/// A service, prepared for [`Builder::service`](crate::Builder::service).
///
/// ```no_run
/// use disruptor_server::{Served, Server};
/// use disruptor_service::{disruptor, state_as_json};
///
/// #[derive(Default)]
/// struct Addition {
///     amount: i32,
///     total: i64,
/// }
///
/// #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// struct Total(i64);
///
/// state_as_json!(Total);
///
/// fn add(state: &mut Total, amount: &i32, total: &mut i64) {
///     state.0 += i64::from(*amount);
///     *total = state.0;
/// }
///
/// disruptor! {
///     struct Counter;
///     event: Addition;
///     input: amount: i32;
///     reply: total: i64;
///     count(&amount, &mut total) { state: Total } = add;
///     < journal -> count >
/// }
///
/// fn main() -> std::process::ExitCode {
///     let counter = Served::new(Counter { count: Total(0) }.service());
///     let counter = counter.query(|total: &Total, (): ()| total.0);
///     Server::builder().service("counter", counter).main()
/// }
/// ```
#[must_use = "pass it to `Builder::service`"]
pub struct Served<D: Declaration> {
    service: Service<D>,
    parse: Parse<D::Input>,
    respond: Respond<D::Reply>,
    query: Option<Query<D>>,
}

impl<D: Declaration> Served<D> {
    /// Serves a service whose inputs and replies are sent as JSON over HTTP, regardless of the format in
    /// which the service stores them. If the input type is `Vec<u8>` or `String`, the request body is passed
    /// unchanged, and the service's stages parse it.
    ///
    /// Pass the builder that you get by calling `service()` on the declared struct. To also call the service
    /// from your program, pass a clone of its [detached](disruptor_service::Builder::detached) handle. The
    /// server opens the service's streams, so their options come from the definitions of the service's
    /// pipelines.
    pub fn new(service: impl Into<Service<D>>) -> Self
    where
        D::Input: DeserializeOwned,
        D::Reply: Serialize,
    {
        let parse = |body: &[u8]| -> Result<D::Input, BoxError> {
            let mut input = None::<D::Input>;
            if let Some(bytes) = (&mut input as &mut dyn Any).downcast_mut() {
                *bytes = Some(body.to_vec());
            } else if let Some(text) = (&mut input as &mut dyn Any).downcast_mut() {
                *text = Some(str::from_utf8(body)?.to_owned());
            }
            Ok(input.map_or_else(|| serde_json::from_slice(body), Ok)?)
        };
        let respond = |answer: Answer<D::Reply>| match (&answer.value as &dyn Any).downcast_ref::<Vec<u8>>() {
            Some(bytes) => to_json(answer.sequence, &crate::lines::data_as_json(bytes)),
            None => to_json(answer.sequence, &answer.value),
        };
        Self { service: service.into(), parse: Box::new(parse), respond: Box::new(respond), query: None }
    }

    /// Like [`new`](Self::new), for inputs and replies that don't implement the `serde` traits. `parse`
    /// converts a request body to an input. If `parse` fails, the client gets the error with status 400.
    /// `show` converts a reply to a value that is sent as JSON.
    pub fn with_formats<R: Serialize>(
        service: impl Into<Service<D>>,
        parse: impl Fn(&[u8]) -> Result<D::Input, BoxError> + Send + Sync + 'static,
        show: impl Fn(D::Reply) -> R + Send + Sync + 'static,
    ) -> Self {
        let respond = move |answer: Answer<D::Reply>| to_json(answer.sequence, &show(answer.value));
        Self { service: service.into(), parse: Box::new(parse), respond: Box::new(respond), query: None }
    }

    /// Answers `POST …/query` with this function, which receives a stage's state and the request's JSON. The
    /// function runs on that stage's thread, so it delays calls while it runs. To support several kinds of
    /// query, use an enum.
    pub fn query<S, Q, R, const STAGE: usize>(self, read: impl Fn(&S, Q) -> R + Send + Sync + 'static) -> Self
    where
        D: Keeps<S, STAGE>,
        S: State,
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
    {
        let read = Arc::new(read);
        let query: Query<D> = Box::new(move |service, body, QueryLimits { after, timeout }| {
            let (read, query) = (Arc::clone(&read), parse_query::<Q>(body)?);
            Ok(Box::pin(async move {
                let request = service.request().after(after).timeout(timeout);
                let answer = request.query_async::<S, R, STAGE>(move |state| read(state, query)).await?;
                to_json(answer.sequence, &answer.value)
            }))
        });
        Self { query: Some(query), ..self }
    }

    /// Like [`query`](Self::query), for a stage with several workers. `read` runs on every worker, and
    /// `combine` makes one reply from the results.
    pub fn query_workers<S, Q, P, R, const STAGE: usize>(
        self,
        read: impl Fn(&S, &Q) -> P + Send + Sync + 'static,
        combine: impl Fn(Vec<P>) -> R + Send + Sync + 'static,
    ) -> Self
    where
        D: Keeps<S, STAGE>,
        S: State,
        Q: DeserializeOwned + Send + Sync + 'static,
        P: Send + 'static,
        R: Serialize,
    {
        let (read, combine) = (Arc::new(read), Arc::new(combine));
        let query: Query<D> = Box::new(move |service, body, QueryLimits { after, timeout }| {
            let (read, combine, query) = (Arc::clone(&read), Arc::clone(&combine), parse_query::<Q>(body)?);
            Ok(Box::pin(async move {
                let request = service.request().after(after).timeout(timeout);
                let parts =
                    request.query_workers_async::<S, P, STAGE>(move |state| read(state, &query)).await?;
                to_json(parts.sequence, &combine(parts.value))
            }))
        });
        Self { query: Some(query), ..self }
    }
}

impl<D: Declaration> fmt::Debug for Served<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Served").field("service", &self.service).finish_non_exhaustive()
    }
}

fn parse_query<Q: DeserializeOwned>(body: &[u8]) -> Result<Q, RequestError> {
    let parsed = match body.trim_ascii() {
        // Parse an empty body as `null`, so that a query without parameters needs no body.
        [] => serde_json::from_slice(b"null").map_err(|_| "the request has no body".to_owned()),
        _ => serde_json::from_slice(body).map_err(|error| error.to_string()),
    };
    parsed.map_err(|reason| RequestError::Invalid(format!("the query is invalid: {reason}")))
}

fn to_json(sequence: Sequence, reply: &impl Serialize) -> Result<Vec<u8>, RequestError> {
    let mut text = Vec::with_capacity(128);
    text.extend_from_slice(b"{\"sequence\":");
    text.extend_from_slice(itoa::Buffer::new().format(sequence).as_bytes());
    text.extend_from_slice(b",\"reply\":");
    serde_json::to_writer(&mut text, reply).map_err(|error| RequestError::Reply(sequence, error))?;
    text.extend_from_slice(b"}\n");
    Ok(text)
}

/// Checks that the input can be decoded again after it has been encoded for the log. For example, JSON stores
/// an infinite number as `null`. An input that can't be decoded would stop the service.
fn check_round_trip<D: Declaration>(input: &mut D::Input) -> Result<(), BoxError> {
    thread_local! {
        static BUFFER: RefCell<EncodeBuffer> = RefCell::new(EncodeBuffer::new());
    }
    if [TypeId::of::<Vec<u8>>(), TypeId::of::<String>()].contains(&TypeId::of::<D::Input>()) {
        return Ok(());
    }
    BUFFER.with_borrow_mut(|buffer| {
        let bytes = buffer.encode(&*input)?;
        input.decode(bytes).map_err(|error| format!("a value is out of range for storage: {error}").into())
    })
}

/// What a query waits for, and for how long.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueryLimits {
    pub(crate) after: Sequence,
    pub(crate) timeout: Duration,
}

/// Why a call or a query has no reply.
#[derive(Debug)]
pub(crate) enum RequestError {
    /// The body can't be parsed.
    Invalid(String),
    NoQueries,
    Service(CallError),
    /// The reply for this sequence can't be serialized.
    Reply(Sequence, serde_json::Error),
}

impl From<CallError> for RequestError {
    fn from(error: CallError) -> Self {
        Self::Service(error)
    }
}

/// What an operator can tell a service to do.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Action {
    Skip(Sequence),
    AcceptDivergence(Sequence),
    Restart,
    Snapshot,
    Upgrade(u32),
}

/// Describes the completed action, for the server's log.
impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Skip(sequence) => write!(f, "skipped sequence {sequence}"),
            Self::AcceptDivergence(sequence) => write!(f, "accepted the divergence at sequence {sequence}"),
            Self::Restart => f.write_str("restarted the service"),
            Self::Snapshot => f.write_str("took a snapshot"),
            Self::Upgrade(version) => write!(f, "upgraded the service to version {version}"),
        }
    }
}

/// A [`Served`] service with its types erased. Most methods forward to the [`Service`].
pub(crate) trait Backend: fmt::Debug + Send + Sync {
    fn declaration(&self) -> (&'static Topology, &'static [StageInfo]);
    fn attach(&self, log: Stream, outputs: Stream) -> Result<(), Error>;
    fn isolate(&self, isolation: Arc<dyn Isolation>);
    fn may_lead(&self) -> bool;
    fn lead(&self);
    fn detach(&self);
    /// Answers the calls in flight, and writes a snapshot.
    fn stop(&self);
    fn phase(&self) -> (Phase, Option<FailureKind>);
    fn status(&self) -> Status;
    fn monitor(&self) -> Option<Monitor>;
    /// Replays the log in this directory, and prints the result.
    fn replay(&self, log: PathBuf, outputs: PathBuf, state_at: Option<Sequence>) -> ExitCode;
    /// Blocks until the action is complete.
    fn operate(&self, action: Action) -> Result<(), Error>;
    /// Tries once to append a call to the log, without blocking. The returned future has no timeout.
    fn call(&self, body: &[u8], id: Option<&str>) -> Result<Responding<'_>, RequestError>;
    fn query(&self, body: &[u8], limits: QueryLimits) -> Result<Responding<'_>, RequestError>;
}

impl<D: Declaration> Backend for Served<D> {
    fn declaration(&self) -> (&'static Topology, &'static [StageInfo]) {
        (D::TOPOLOGY, D::STAGES)
    }

    fn attach(&self, log: Stream, outputs: Stream) -> Result<(), Error> {
        self.service.attach(log, outputs)
    }

    fn replay(&self, log: PathBuf, outputs: PathBuf, state_at: Option<Sequence>) -> ExitCode {
        self.service.replay(log, outputs).print(state_at)
    }

    fn isolate(&self, isolation: Arc<dyn Isolation>) {
        self.service.isolate(isolation);
    }

    fn may_lead(&self) -> bool {
        self.service.may_lead()
    }

    fn lead(&self) {
        self.service.lead();
    }

    fn detach(&self) {
        self.service.detach();
    }

    fn stop(&self) {
        // `stop` returns an error only if the service had already failed, and that failure was logged at the
        // time.
        let _ = self.service.stop();
    }

    fn phase(&self) -> (Phase, Option<FailureKind>) {
        self.service.phase()
    }

    fn status(&self) -> Status {
        self.service.status()
    }

    fn monitor(&self) -> Option<Monitor> {
        self.service.monitor()
    }

    fn operate(&self, action: Action) -> Result<(), Error> {
        match action {
            Action::Skip(sequence) => self.service.skip(sequence),
            Action::AcceptDivergence(sequence) => self.service.accept_divergence(sequence),
            Action::Restart => self.service.restart(),
            Action::Snapshot => self.service.snapshot().map(drop),
            Action::Upgrade(version) => self.service.upgrade(version).map(drop),
        }
    }

    fn call(&self, body: &[u8], id: Option<&str>) -> Result<Responding<'_>, RequestError> {
        let invalid = |error| RequestError::Invalid(format!("the input is invalid: {error}"));
        let mut input = (self.parse)(body).map_err(invalid)?;
        check_round_trip::<D>(&mut input).map_err(invalid)?;
        let request = id.into_iter().fold(self.service.request(), |request, id| request.id(id));
        // The caller applies the timeout with tokio's timer, which avoids waking another thread for each
        // call.
        let pending = request.timeout(Duration::ZERO).send(&input)?.without_deadline();
        Ok(Box::pin(async move { (self.respond)(pending.await?) }))
    }

    fn query(&self, body: &[u8], limits: QueryLimits) -> Result<Responding<'_>, RequestError> {
        let query = self.query.as_ref().ok_or(RequestError::NoQueries)?;
        let responding = query(self.service.clone(), body, limits)?;
        // Fail immediately during a recovery, instead of letting the query block until its timeout.
        if self.service.phase().0 == Phase::Recovering {
            Err(CallError::Recovering.into())
        } else {
            Ok(responding)
        }
    }
}
