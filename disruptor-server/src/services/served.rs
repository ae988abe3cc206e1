//! A service with the conversions between HTTP bodies and its own types.

use std::any::{Any, TypeId};
use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_engine::{Stream, WaitStrategy};
use disruptor_runtime::{Monitor, Sequence};
use disruptor_service::__private::{Body, Hello, SchemaFn, WriteJson};
use disruptor_service::{
    BoxError, CallError, Caller, Channels, Declaration, Error, Failure, FailureKind, Isolation, Keeps, Phase,
    Service, StageInfo, State, Status,
};
use disruptor_topology::Topology;
use futures_util::future::BoxFuture;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::binary::BinaryFormat;
use super::calls::{Calls, TypedCalls};
use super::contract::Published;
use super::query_input::QueryInput;

type Parse<T> = Box<dyn Fn(&[u8]) -> Result<T, BoxError> + Send + Sync>;
/// Appends a reply as JSON.
type Show<T> = Box<dyn Fn(T, &mut Vec<u8>) -> serde_json::Result<()> + Send + Sync>;
/// Returns an error if the body isn't of the query's type.
type Query<D> =
    Box<dyn Fn(Service<D>, &[u8], Option<&Caller>, QueryLimits) -> Result<Responding, String> + Send + Sync>;

struct Added<D: Declaration> {
    name: Option<String>,
    query: Query<D>,
    /// The schemas of the body and of the result.
    schemas: Option<[SchemaFn; 2]>,
}

/// A request that the service has accepted.
pub(crate) type Responding = BoxFuture<'static, Result<Replied, RequestError>>;

pub(crate) type Connecting<'a> = BoxFuture<'a, Result<Box<dyn Calls>, CallError>>;

/// Completes at the service's next progress or change of phase.
pub(crate) type Changed = BoxFuture<'static, ()>;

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
    formats: Arc<Formats<D>>,
    /// The queries in the order in which they were added.
    queries: Vec<Added<D>>,
}

/// Converts between what clients send and receive, and the service's own types.
pub(super) struct Formats<D: Declaration> {
    parse: Parse<D::Input>,
    pub(super) syntax: Syntax,
    pub(super) show: Show<D::Reply>,
    /// `None` if the service's types may lack serde's traits.
    pub(super) binary: Option<BinaryFormat<D>>,
}

/// What a request's body is to the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    /// JSON, so whitespace and the order of keys mean nothing.
    Json,
    /// The input itself, as the log stores it.
    Encoded,
    /// Whatever the user's function makes of it.
    Custom,
}

impl<D: Declaration> Formats<D> {
    pub(super) fn parse(&self, body: &[u8]) -> Result<D::Input, String> {
        (self.parse)(body).map_err(|error| format!("the input is invalid: {error}"))
    }

    #[inline]
    pub(super) fn binary(&self) -> Result<&BinaryFormat<D>, RequestError> {
        let reason = "this service has formats of its own, and takes no binary calls: send it JSON";
        self.binary.as_ref().ok_or_else(|| RequestError::Invalid(reason.to_owned()))
    }
}

impl<D: Declaration> Served<D> {
    /// Serves a service whose inputs and replies are sent as JSON over HTTP, regardless of the format in
    /// which the service stores them. If the input type is `Vec<u8>` or `String`, the request body is passed
    /// unchanged, and the service's stages parse it. With `stored_as_binary!` types, a Rust client can also send postcard.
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
        let show = |reply: D::Reply, into: &mut Vec<u8>| match (&reply as &dyn Any).downcast_ref::<Vec<u8>>()
        {
            Some(bytes) => serde_json::to_writer(into, &crate::lines::data_as_json(bytes)),
            None => serde_json::to_writer(into, &reply),
        };
        let is_encoded =
            [TypeId::of::<Vec<u8>>(), TypeId::of::<String>()].contains(&TypeId::of::<D::Input>());
        let syntax = if is_encoded { Syntax::Encoded } else { Syntax::Json };
        let binary = Some(BinaryFormat::new());
        let formats = Arc::new(Formats { parse: Box::new(parse), syntax, show: Box::new(show), binary });
        Self { service: service.into(), formats, queries: Vec::new() }
    }

    /// Like [`new`](Self::new), for inputs and replies that don't implement the `serde` traits. `parse`
    /// converts a request body to an input. If `parse` fails, the client gets the error with status 400.
    /// `show` converts a reply to a value that is sent as JSON.
    pub fn with_formats<R: Serialize>(
        service: impl Into<Service<D>>,
        parse: impl Fn(&[u8]) -> Result<D::Input, BoxError> + Send + Sync + 'static,
        show: impl Fn(D::Reply) -> R + Send + Sync + 'static,
    ) -> Self {
        let show = Box::new(move |reply, into: &mut Vec<u8>| serde_json::to_writer(into, &show(reply)));
        let formats =
            Arc::new(Formats { parse: Box::new(parse), syntax: Syntax::Custom, show, binary: None });
        Self { service: service.into(), formats, queries: Vec::new() }
    }

    /// Answers `POST …/query` with this function, which receives a stage's state and the request's JSON. The
    /// stage waits for the function, so it delays calls while it runs. To learn who asks, let it take
    /// [`WithCaller<Q>`](crate::WithCaller) instead of `Q`.
    ///
    /// For several queries, use [`named_query`](Self::named_query). If you add several without a name, the
    /// last one whose type can be parsed from the body answers.
    pub fn query<S, Q, R, const STAGE: usize>(self, read: impl Fn(&S, Q) -> R + Send + Sync + 'static) -> Self
    where
        D: Keeps<S, STAGE>,
        S: State,
        Q: QueryInput + Send + 'static,
        R: Serialize + Send + 'static,
    {
        self.add_query::<S, Q, R, STAGE>(None, read)
    }

    /// Like [`query`](Self::query), for `POST …/query/NAME`. Each stateful stage can have any number of
    /// named queries. A name consists of ASCII letters, digits, `-` and `_`. The server refuses to start if a
    /// name is invalid or is used twice.
    pub fn named_query<S, Q, R, const STAGE: usize>(
        self,
        name: impl Into<String>,
        read: impl Fn(&S, Q) -> R + Send + Sync + 'static,
    ) -> Self
    where
        D: Keeps<S, STAGE>,
        S: State,
        Q: QueryInput + Send + 'static,
        R: Serialize + Send + 'static,
    {
        self.add_query::<S, Q, R, STAGE>(Some(name.into()), read)
    }

    /// Like [`named_query`](Self::named_query), and the service's OpenAPI describes the body and the result.
    pub fn typed_query<S, Q, R, const STAGE: usize>(
        self,
        name: impl Into<String>,
        read: impl Fn(&S, Q) -> R + Send + Sync + 'static,
    ) -> Self
    where
        D: Keeps<S, STAGE>,
        S: State,
        Q: QueryInput<Body: JsonSchema> + Send + 'static,
        R: Serialize + JsonSchema + Send + 'static,
    {
        self.named_query::<S, Q, R, STAGE>(name, read).describe_last::<Q::Body, R>()
    }

    fn describe_last<Q: JsonSchema, R: JsonSchema>(mut self) -> Self {
        let last = self.queries.last_mut().expect("a query was just added");
        last.schemas = Some([SchemaGenerator::subschema_for::<Q>, SchemaGenerator::subschema_for::<R>]);
        self
    }

    fn add_query<S, Q, R, const STAGE: usize>(
        mut self,
        name: Option<String>,
        read: impl Fn(&S, Q) -> R + Send + Sync + 'static,
    ) -> Self
    where
        D: Keeps<S, STAGE>,
        S: State,
        Q: QueryInput + Send + 'static,
        R: Serialize + Send + 'static,
    {
        let read = Arc::new(read);
        let query: Query<D> =
            Box::new(move |service, body, caller, QueryLimits { after, timeout, arrived }| {
                let (read, query) = (Arc::clone(&read), Q::new(parse_query(body)?, caller));
                Ok(Box::pin(async move {
                    let request = service.request().arrived(arrived).after(after).timeout(timeout);
                    let answer = request.query_async::<S, R, STAGE>(move |state| read(state, query)).await?;
                    to_json(answer.sequence, &answer.value)
                }))
            });
        self.queries.push(Added { name, query, schemas: None });
        self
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
        Q: QueryInput + Send + Sync + 'static,
        P: Send + 'static,
        R: Serialize,
    {
        self.add_workers_query::<S, Q, P, R, STAGE>(None, read, combine)
    }

    /// Like [`named_query`](Self::named_query), for a stage with several workers: see
    /// [`query_workers`](Self::query_workers).
    pub fn named_query_workers<S, Q, P, R, const STAGE: usize>(
        self,
        name: impl Into<String>,
        read: impl Fn(&S, &Q) -> P + Send + Sync + 'static,
        combine: impl Fn(Vec<P>) -> R + Send + Sync + 'static,
    ) -> Self
    where
        D: Keeps<S, STAGE>,
        S: State,
        Q: QueryInput + Send + Sync + 'static,
        P: Send + 'static,
        R: Serialize,
    {
        self.add_workers_query::<S, Q, P, R, STAGE>(Some(name.into()), read, combine)
    }

    /// Like [`typed_query`](Self::typed_query), for a stage with several workers.
    pub fn typed_query_workers<S, Q, P, R, const STAGE: usize>(
        self,
        name: impl Into<String>,
        read: impl Fn(&S, &Q) -> P + Send + Sync + 'static,
        combine: impl Fn(Vec<P>) -> R + Send + Sync + 'static,
    ) -> Self
    where
        D: Keeps<S, STAGE>,
        S: State,
        Q: QueryInput<Body: JsonSchema> + Send + Sync + 'static,
        P: Send + 'static,
        R: Serialize + JsonSchema,
    {
        self.named_query_workers::<S, Q, P, R, STAGE>(name, read, combine).describe_last::<Q::Body, R>()
    }

    fn add_workers_query<S, Q, P, R, const STAGE: usize>(
        mut self,
        name: Option<String>,
        read: impl Fn(&S, &Q) -> P + Send + Sync + 'static,
        combine: impl Fn(Vec<P>) -> R + Send + Sync + 'static,
    ) -> Self
    where
        D: Keeps<S, STAGE>,
        S: State,
        Q: QueryInput + Send + Sync + 'static,
        P: Send + 'static,
        R: Serialize,
    {
        let (read, combine) = (Arc::new(read), Arc::new(combine));
        let query: Query<D> =
            Box::new(move |service, body, caller, QueryLimits { after, timeout, arrived }| {
                let (read, combine, query) =
                    (Arc::clone(&read), Arc::clone(&combine), Q::new(parse_query(body)?, caller));
                Ok(Box::pin(async move {
                    let request = service.request().arrived(arrived).after(after).timeout(timeout);
                    let parts =
                        request.query_workers_async::<S, P, STAGE>(move |state| read(state, &query)).await?;
                    to_json(parts.sequence, &combine(parts.value))
                }))
            });
        self.queries.push(Added { name, query, schemas: None });
        self
    }
}

impl<D: Declaration> fmt::Debug for Served<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Served").field("service", &self.service).finish_non_exhaustive()
    }
}

fn parse_query<Q: DeserializeOwned>(body: &[u8]) -> Result<Q, String> {
    match body.trim_ascii() {
        // Parse an empty body as `null`, so that a query without parameters needs no body.
        [] => serde_json::from_slice(b"null").map_err(|_| "the request has no body".to_owned()),
        _ => serde_json::from_slice(body).map_err(|error| error.to_string()),
    }
}

fn to_json(sequence: Sequence, reply: &impl Serialize) -> Result<Replied, RequestError> {
    Replied::new(sequence, |text| serde_json::to_writer(text, reply))
}

/// The reply to a call or a query.
#[derive(Debug)]
pub(crate) struct Replied {
    pub(crate) sequence: Sequence,
    /// The body of an HTTP response.
    pub(crate) text: Vec<u8>,
    value: Range<usize>,
}

impl Replied {
    fn new(
        sequence: Sequence,
        show: impl FnOnce(&mut Vec<u8>) -> serde_json::Result<()>,
    ) -> Result<Self, RequestError> {
        let mut text = Vec::with_capacity(128);
        text.extend_from_slice(b"{\"sequence\":");
        text.extend_from_slice(itoa::Buffer::new().format(sequence).as_bytes());
        text.extend_from_slice(b",\"reply\":");
        let start = text.len();
        show(&mut text).map_err(|error| RequestError::Reply(sequence, error.into()))?;
        let value = start..text.len();
        text.extend_from_slice(b"}\n");
        Ok(Self { sequence, text, value })
    }

    /// Returns the JSON of the service's reply alone.
    pub(crate) fn value(&self) -> &[u8] {
        &self.text[self.value.clone()]
    }
}

/// What a query waits for, and for how long.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueryLimits {
    pub(crate) after: Sequence,
    pub(crate) timeout: Duration,
    /// When the request made its first attempt.
    pub(crate) arrived: Instant,
}

/// Why a call or a query has no reply.
#[derive(Debug)]
pub(crate) enum RequestError {
    /// The body can't be parsed.
    Invalid(String),
    /// The service has no query with the requested name, or none without a name.
    NoQuery,
    /// The server stops before the entry for which a query waits.
    Stopping,
    Service(CallError),
    /// The reply for this sequence can't be serialized.
    Reply(Sequence, BoxError),
}

impl From<CallError> for RequestError {
    fn from(error: CallError) -> Self {
        Self::Service(error)
    }
}

/// What an operator can tell a service to do.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    Skip(Sequence),
    AcceptDivergence(Sequence),
    Restart,
    Snapshot,
    Upgrade(u32),
    ResumeChannel(String),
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
            Self::ResumeChannel(target) => write!(f, "resumed the channel to `{}`", target.escape_debug()),
        }
    }
}

/// A [`Served`] service with its types erased. Most methods forward to the [`Service`].
pub(crate) trait Backend: fmt::Debug + Send + Sync {
    fn declaration(&self) -> (&'static Topology, &'static [StageInfo]);
    fn attach(&self, log: Stream, outputs: Stream) -> Result<(), Error>;
    fn isolate(&self, isolation: Arc<dyn Isolation>);
    fn place(&self, cores: Vec<usize>, wait: Option<WaitStrategy>) -> Result<(), Error>;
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
    fn call(
        &self,
        body: &[u8],
        id: Option<&str>,
        caller: Option<&Caller>,
        arrived: Instant,
    ) -> Result<Responding, RequestError>;
    /// Opens a client's connection, once the calls of its earlier connection are processed or lost.
    fn connect(&self, hello: Hello) -> Connecting<'_>;
    fn hold_sessions(&self);
    fn published(&self) -> Published;
    fn output_as_json(&self) -> Option<WriteJson>;
    fn expect_start(&self);
    fn add_to(&self, channels: Channels, name: &str) -> Channels;
    /// Answers the request of a courier on another server. It blocks for a few seconds at most.
    fn receive(&self, request: &[u8]) -> Vec<u8>;
    fn receivers(&self) -> Vec<String>;
    fn hold_channels(&self, log: &Stream);
    fn release_channels(&self, log: &Stream, held: Range<Sequence>) -> Result<bool, Failure>;
    /// Call this before the attempt that may have to be repeated.
    fn changed(&self) -> Changed;
    fn query_names(&self) -> Vec<String>;
    fn query(
        &self,
        name: Option<&str>,
        body: &[u8],
        caller: Option<&Caller>,
        limits: QueryLimits,
    ) -> Result<Responding, RequestError>;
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

    fn place(&self, cores: Vec<usize>, wait: Option<WaitStrategy>) -> Result<(), Error> {
        self.service.place(cores, wait)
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
            Action::ResumeChannel(target) => self.service.resume_channel(&target),
        }
    }

    fn call(
        &self,
        body: &[u8],
        id: Option<&str>,
        caller: Option<&Caller>,
        arrived: Instant,
    ) -> Result<Responding, RequestError> {
        let input = self.formats.parse(body);
        let request =
            id.into_iter().fold(self.service.request().arrived(arrived), |request, id| request.id(id));
        let request = caller.into_iter().fold(request, |request, caller| request.caller(caller));
        // The caller applies the timeout with tokio's timer, which avoids waking another thread for each
        // call.
        let body = Body::new(body, self.formats.syntax == Syntax::Json);
        let answer = request.send_parsed(body, input.as_ref().map_err(String::as_str))?;
        let formats = Arc::clone(&self.formats);
        Ok(Box::pin(async move {
            let answer = answer.await?;
            Replied::new(answer.sequence, |text| (formats.show)(answer.value, text))
        }))
    }

    fn connect(&self, hello: Hello) -> Connecting<'_> {
        Box::pin(async move {
            let connection = self.service.connect(hello).await?;
            Ok(Box::new(TypedCalls::new(connection, Arc::clone(&self.formats))) as Box<dyn Calls>)
        })
    }

    fn changed(&self) -> Changed {
        Box::pin(self.service.changed())
    }

    fn query_names(&self) -> Vec<String> {
        self.queries.iter().filter_map(|added| added.name.clone()).collect()
    }

    fn hold_sessions(&self) {
        self.service.hold_sessions();
    }

    fn output_as_json(&self) -> Option<WriteJson> {
        self.service.contract().output_as_json
    }

    fn expect_start(&self) {
        self.service.expect_start();
    }

    fn add_to(&self, channels: Channels, name: &str) -> Channels {
        channels.service(name, &self.service)
    }

    fn receive(&self, request: &[u8]) -> Vec<u8> {
        self.service.receive(request)
    }

    fn receivers(&self) -> Vec<String> {
        self.service.receivers()
    }

    fn hold_channels(&self, log: &Stream) {
        self.service.hold_channels(log);
    }

    fn release_channels(&self, log: &Stream, held: Range<Sequence>) -> Result<bool, Failure> {
        self.service.release_channels(log, held)
    }

    fn published(&self) -> Published {
        let (contract, syntax) = (self.service.contract(), self.formats.syntax);
        // The user's own conversions, and bytes, look different over HTTP than their types say.
        let is_reply_json = syntax != Syntax::Custom && TypeId::of::<D::Reply>() != TypeId::of::<Vec<u8>>();
        Published {
            input: match syntax {
                Syntax::Json => contract.input,
                Syntax::Encoded => contract.raw_input,
                Syntax::Custom => None,
            },
            reply: contract.reply.filter(|_| is_reply_json),
            output: contract.output,
            message: contract.message,
            queries: self.queries.iter().map(|added| (added.name.clone(), added.schemas)).collect(),
        }
    }

    fn query(
        &self,
        name: Option<&str>,
        body: &[u8],
        caller: Option<&Caller>,
        limits: QueryLimits,
    ) -> Result<Responding, RequestError> {
        // The last query comes first, because earlier releases kept only that one.
        let mut queries = self.queries.iter().rev().filter(|added| added.name.as_deref() == name);
        let mut reasons = Vec::new();
        let responding = loop {
            match queries.next().map(|added| (added.query)(self.service.clone(), body, caller, limits)) {
                Some(Ok(responding)) => break responding,
                Some(Err(reason)) => reasons.push(reason),
                None if reasons.is_empty() => return Err(RequestError::NoQuery),
                None => {
                    return Err(RequestError::Invalid(format!(
                        "the query is invalid: {}",
                        reasons.join("; or ")
                    )));
                }
            }
        };
        // Fail immediately during a recovery, instead of letting the query block until its timeout.
        if self.service.delays_queries() { Err(CallError::Recovering.into()) } else { Ok(responding) }
    }
}
