//! A service with the conversions between HTTP bodies and its own types.

use std::any::TypeId;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;

use disruptor_runtime::Sequence;
use disruptor_service::__private::{Body, Hello, WriteJson, hash_input};
use disruptor_service::{
    Answer, BoxError, CallError, Caller, Channels, Declaration, Error, Keeps, Partition, Request, Service,
    StageInfo, State,
};
use disruptor_topology::Topology;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;

use super::answers::{Answers, Payer, Turns};
use super::backend::{Action, Backend, Changed, Connecting, HasService, QueryLimits};
use super::calls::{Calls, TypedCalls};
use super::contract::{ClientQuery, ClientSchemas, QuerySchemas};
use super::formats::{Formats, Syntax};
use super::query_input::QueryInput;
use super::reply::{Replied, RequestError, Responding};

/// Parses the requests' bodies, and returns a future that runs the queries. Returns an error if a body isn't
/// of the query's type. As closures, queries of different types fit into one list.
type StartQuery<D> = Arc<
    dyn Fn(
            Service<D>,
            &[&[u8]],
            Option<&Caller>,
            QueryLimits,
            Payer<'_>,
        ) -> Result<Responding<Answers>, String>
        + Send
        + Sync,
>;

/// A query that the program has added.
struct AddedQuery<D: Declaration> {
    name: Option<String>,
    start: StartQuery<D>,
    schemas: Option<QuerySchemas>,
}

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
#[derive(derive_more::Debug)]
#[must_use = "pass it to `Builder::service`"]
pub struct Served<D: Declaration> {
    pub(super) service: Service<D>,
    #[debug(skip)]
    formats: Arc<Formats<D>>,
    /// The queries in the order in which they were added.
    #[debug(skip)]
    queries: Vec<AddedQuery<D>>,
}

impl<D: Declaration> Served<D> {
    /// Serves a service over HTTP. Inputs and replies are sent as JSON, however the service stores them.
    ///
    /// - If the input type is `Vec<u8>` or `String`, the service gets the request body unchanged, and its
    ///   stages parse the body.
    /// - If the types use `stored_as_binary!`, a Rust client can also send them in the binary format
    ///   postcard.
    ///
    /// For `service`, pass the builder that the declared struct's method `service()` returns. To also call
    /// the service from your program, call [`detached`](disruptor_service::Builder::detached) on the builder,
    /// and pass a clone of the result.
    ///
    /// The server opens the service's streams, and takes their options from the definitions of the service's
    /// pipelines.
    pub fn new(service: impl Into<Service<D>>) -> Self
    where
        D::Input: DeserializeOwned,
        D::Reply: Serialize,
    {
        let formats = Arc::new(Formats::with_serde());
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
        let formats = Arc::new(Formats::custom(parse, show));
        Self { service: service.into(), formats, queries: Vec::new() }
    }

    /// Answers `POST …/query` with `read`, which receives a stage's state and the request's JSON.
    ///
    /// The stage handles no calls while `read` runs, and while its result is turned into JSON. To learn who
    /// asks, let `read` take [`WithCaller<Q>`](crate::WithCaller) instead of `Q`.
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
        self.named_query::<S, Q, R, STAGE>(name, read).add_schemas_to_last::<Q::Body, R>()
    }

    /// Returns this service, which is the first partition if it has any, followed by the others.
    pub(crate) fn into_partitions(self) -> Vec<Self> {
        let others = Partition::all(self.service.partition().map_or(0, |first| first.count)).skip(1);
        let copy = |it: &AddedQuery<D>| AddedQuery {
            name: it.name.clone(),
            start: it.start.clone(),
            schemas: it.schemas,
        };
        let mut all = Vec::from_iter(others.map(|partition| Self {
            service: self.service.for_partition(partition),
            formats: Arc::clone(&self.formats),
            queries: self.queries.iter().map(copy).collect(),
        }));
        all.insert(0, self);
        all
    }

    /// Gives the query that was just added the schemas of its body and its result.
    fn add_schemas_to_last<Q: JsonSchema, R: JsonSchema>(mut self) -> Self {
        let last = self.queries.last_mut().expect("a query was just added");
        last.schemas = Some(QuerySchemas {
            body: SchemaGenerator::subschema_for::<Q>,
            result: SchemaGenerator::subschema_for::<R>,
        });
        self
    }

    /// Adds a query that runs `read` on the state of the stage `STAGE`.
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
        let start: StartQuery<D> = Arc::new(move |service, bodies, caller, limits, payer| {
            let read = Arc::clone(&read);
            // Parse outside the future. If the body isn't a `Q`, `Backend::query` can then try another query.
            let queries = parse_queries::<Q>(bodies, caller)?;
            let answers = Answers::new(payer);
            Ok(Box::pin(async move {
                let read_round = move |state: &S, sequence| {
                    answers.fill(queries.into_iter().map(|query| to_json(sequence, &read(state, query))))
                };
                let request = query_request(&service, limits);
                Ok(request.query_with_sequence_async::<S, _, STAGE>(read_round).await?.value)
            }))
        });
        self.queries.push(AddedQuery { name, start, schemas: None });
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

    /// Like [`named_query`](Self::named_query), this answers `POST …/query/NAME`, but for a stage with
    /// several workers. `read` runs on every worker, and `combine` makes one reply from the results.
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

    /// Adds a named query whose body and result the service's OpenAPI describes, as
    /// [`typed_query`](Self::typed_query) does, but for a stage with several workers. `read` runs on every
    /// worker, and `combine` makes one reply from the results.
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
        self.named_query_workers::<S, Q, P, R, STAGE>(name, read, combine).add_schemas_to_last::<Q::Body, R>()
    }

    /// Adds a query that runs `read` on the state of each worker of the stage `STAGE`, and replies with what
    /// `combine` makes of the results.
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
        let read = Arc::new(read);
        let combine = Arc::new(combine);
        let turns = Arc::new(Turns::new());
        let start: StartQuery<D> = Arc::new(move |service, bodies, caller, limits, payer| {
            let (read, combine, turns) = (Arc::clone(&read), Arc::clone(&combine), Arc::clone(&turns));
            // Parse outside the future. If the body isn't a `Q`, `Backend::query` can then try another query.
            let mut queries = parse_queries::<Q>(bodies, caller)?;
            let answers = Answers::new(payer);
            let run_round = async move {
                // A query that waits for an entry mustn't keep the others from their turns.
                if service.delays_queries(limits.after) {
                    query_request(&service, limits).query_workers_async::<S, _, STAGE>(|_| ()).await?;
                }
                let turn = tokio::time::timeout(limits.timeout, turns.take(queries.len())).await;
                let (count, _turn) = turn.map_err(|_| CallError::Timeout)?;
                queries.truncate(count);
                let read_all = move |state: &S| Vec::from_iter(queries.iter().map(|it| read(state, it)));
                let Answer { sequence, value, .. } =
                    query_request(&service, limits).query_workers_async::<S, _, STAGE>(read_all).await?;
                let mut workers = Vec::from_iter(value.into_iter().map(Vec::into_iter));
                let parts = std::iter::from_fn(move || workers.iter_mut().map(Iterator::next).collect());
                let answers = answers.fill(parts.map(|parts| to_json(sequence, &combine(parts))));
                turns.note(&answers);
                Ok(answers)
            };
            Ok(Box::pin(in_own_task(run_round)))
        });
        self.queries.push(AddedQuery { name, start, schemas: None });
        self
    }
}

fn query_request<D: Declaration>(service: &Service<D>, limits: QueryLimits) -> Request<'_, D> {
    service.request().arrived(limits.arrived).after(limits.after).timeout(limits.timeout)
}

/// Runs a round even while nobody polls it. A connection stops polling its queries if its client doesn't
/// read, and the round would keep its turn.
async fn in_own_task(
    round: impl Future<Output = Result<Answers, RequestError>> + Send + 'static,
) -> Result<Answers, RequestError> {
    // Dropping the set ends the task.
    let mut task = JoinSet::new();
    task.spawn(round);
    let ended = task.join_next().await.expect("it has a task");
    ended.unwrap_or_else(|error| Err(CallError::QueryPanicked { reason: error.to_string() }.into()))
}

fn parse_queries<Q: QueryInput>(bodies: &[&[u8]], caller: Option<&Caller>) -> Result<Vec<Q>, String> {
    bodies.iter().map(|body| Ok(Q::new(parse_query(body)?, caller))).collect()
}

fn parse_query<Q: DeserializeOwned>(body: &[u8]) -> Result<Q, String> {
    match body.trim_ascii() {
        // Parse an empty body as `null`, so that a query without parameters needs no body.
        [] => serde_json::from_slice(b"null").map_err(|_| "the request has no body".to_owned()),
        _ => serde_json::from_slice(body).map_err(|error| error.to_string()),
    }
}

fn to_json(sequence: Sequence, reply: &impl Serialize) -> Result<Replied, RequestError> {
    Replied::new(sequence, |text| disruptor_shape::write_json(reply, text))
}

impl<D: Declaration> HasService for Served<D> {
    fn service(&self) -> &Service<impl Declaration> {
        &self.service
    }
}

impl<D: Declaration> Backend for Served<D> {
    fn topology(&self) -> &'static Topology {
        D::TOPOLOGY
    }

    fn stage_infos(&self) -> &'static [StageInfo] {
        D::STAGES
    }

    fn replay(&self, log: PathBuf, outputs: PathBuf, state_at: Option<Sequence>) -> ExitCode {
        self.service.replay(log, outputs).print(state_at)
    }

    fn stop(&self) {
        // `stop` returns an error only if the service had already failed, and that failure was logged at the
        // time.
        let _ = self.service.stop();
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
        // Don't fail here if the body is invalid: an earlier build may have accepted the same call, and this
        // may be a retry. `send_parsed` returns the parser's error unless the log has the call's id.
        let input = self.formats.parse(body);
        let mut request = self.service.request().arrived(arrived);
        if let Some(id) = id {
            request = request.id(id);
        }
        if let Some(caller) = caller {
            request = request.caller(caller);
        }
        // `send_parsed` needs the body too: it stores the body's hash, to recognize a retry.
        let is_json = self.formats.syntax == Syntax::Json;
        let body = Body::new(body, is_json);
        let input_or_error = input.as_ref().map_err(String::as_str);
        // The request has no timeout. Whoever awaits the returned future applies one with tokio's timer,
        // which avoids waking another thread for each call.
        let answer = request.send_parsed(body, input_or_error)?;
        let formats = Arc::clone(&self.formats);
        Ok(Box::pin(async move {
            let answer = answer.await?;
            Replied::new(answer.sequence, |text| (formats.write_json)(answer.value, text))
        }))
    }

    fn has_partition_key(&self) -> bool {
        D::PARTITION_KEY.is_some()
    }

    fn hash_key(&self, body: &[u8]) -> Result<u32, RequestError> {
        self.formats
            .parse(body)
            .and_then(|input| hash_input::<D>(&input))
            .map_err(|reason| CallError::Invalid { reason }.into())
    }

    fn expected_reply_bytes(&self) -> usize {
        self.service.expected_reply_bytes().unwrap_or(0)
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

    fn call_types(&self) -> &[u8] {
        self.formats.call_types.get_or_init(|| {
            let shapes = self.service.contract().call_types().map(|stored| stored.on_wire());
            serde_json::to_vec(&shapes).expect("shapes are plain data")
        })
    }

    fn output_as_json(&self) -> Option<WriteJson> {
        self.service.contract().output_as_json
    }

    fn add_to(&self, channels: Channels, name: &str) -> Channels {
        channels.service(name, &self.service)
    }

    fn client_schemas(&self) -> ClientSchemas {
        let contract = self.service.contract();
        let syntax = self.formats.syntax;
        // `contract.reply` describes the reply as JSON. That schema doesn't apply if the user's own function
        // converts the reply (`Custom`), or if the reply is plain bytes.
        let is_reply_json = syntax != Syntax::Custom && TypeId::of::<D::Reply>() != TypeId::of::<Vec<u8>>();
        let describe =
            |added: &AddedQuery<D>| ClientQuery { name: added.name.clone(), schemas: added.schemas };
        ClientSchemas {
            input: match syntax {
                Syntax::Json => contract.input,
                // The input type is bytes or text, and `raw_input` describes the JSON inside it.
                Syntax::Encoded => contract.raw_input,
                Syntax::Custom => None,
            },
            reply: if is_reply_json { contract.reply } else { None },
            output: contract.output,
            message: contract.message,
            queries: self.queries.iter().map(describe).collect(),
        }
    }

    fn query(
        &self,
        name: Option<&str>,
        bodies: &[&[u8]],
        caller: Option<&Caller>,
        limits: QueryLimits,
        payer: Payer<'_>,
    ) -> Result<Responding<Answers>, RequestError> {
        let mut reasons = Vec::new();
        // If `name` is `None`, several queries may be able to parse the body. The one that was added last
        // answers, so try them in reverse.
        for added in self.queries.iter().rev().filter(|added| added.name.as_deref() == name) {
            match (added.start)(self.service.clone(), bodies, caller, limits, payer) {
                // Fail immediately during a recovery, instead of letting the query block until its timeout.
                Ok(_) if self.service.delays_queries(-1) => return Err(CallError::Recovering.into()),
                Ok(responding) => return Ok(responding),
                // This query may fit some of the bodies, so an earlier one mustn't answer them all.
                Err(reason) if bodies.len() > 1 => return Err(RequestError::Invalid(reason)),
                Err(reason) => reasons.push(reason),
            }
        }
        if reasons.is_empty() {
            return Err(RequestError::NoQuery);
        }
        Err(RequestError::Invalid(format!("the query is invalid: {}", reasons.join("; or "))))
    }
}
