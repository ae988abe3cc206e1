//! Queries that are serializable values. Unlike a closure, a value can be sent to the process that holds the
//! state.

use std::any::{Any, type_name};
use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use disruptor_journal::Sequence;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::base::declaration::{Declaration, Keeps};
use crate::base::error::CallError;
use crate::base::sync::catch_panic;
use crate::calls::pending::{Answer, Outcome, Pending, promise};
use crate::config::Config;
use crate::handler::state::State;
use crate::requests::request::{Request, combine};
use crate::ring::link::downlink::{Link, Links};
use crate::ring::link::message::{QueryError, Up};
use crate::ring::link::uplink::Uplink;
use crate::ring::ports::Ports;
use crate::service::Service;
use crate::setup::builder::Builder;

/// A query that works no matter which process holds the state. Send it with [`Service::ask`]. In the process
/// that holds the state, register it with [`Builder::answers`].
///
/// Queries and their results travel as JSON. Processes identify a query by the name of its type, without the
/// module.
pub trait Query: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The state that the query reads.
    type State: State;
    /// The result.
    type Output: Serialize + DeserializeOwned + Send + 'static;

    /// Reads the state, on the stage's thread. Calls wait while the query runs, so keep it short.
    fn run(&self, state: &Self::State) -> Self::Output;
}

/// Returns a type's name without its module path. The path can differ between two programs that include the
/// same file.
fn short_type_name<Q>() -> String {
    // A generic type has several paths: `a::Get<b::Key>` becomes `Get<Key>`. So split the name after each
    // character that can precede a path, and keep the last segment of each piece.
    let paths = type_name::<Q>().split_inclusive(['<', ',', '(', '[', '&']);
    paths.filter_map(|path| path.rsplit("::").next()).collect()
}

fn run_encoded<Q: Query>(state: &dyn Any, query: &[u8]) -> Result<Vec<u8>, QueryError> {
    let mismatch = |error: &dyn fmt::Display| QueryError::Invalid(describe_mismatch::<Q>(error));
    let state = state.downcast_ref().ok_or_else(|| mismatch(&"it expects a different state type"))?;
    let query: Q = serde_json::from_slice(query).map_err(|error| mismatch(&error))?;
    let encoded = catch_panic(|| serde_json::to_vec(&query.run(state))).map_err(QueryError::Panicked)?;
    encoded.map_err(|error| QueryError::Invalid(format!("the result can't be encoded as JSON: {error}")))
}

/// Describes a query or a result that one process has sent, and that the other can't use.
fn describe_mismatch<Q>(error: &dyn fmt::Display) -> String {
    format!("the two processes don't agree on the query `{}`: {error}", short_type_name::<Q>())
}

/// In a stage process, runs a query of the main process, and sends the answer back. If the worker is in the
/// middle of a batch, the query waits for the end of that batch.
///
/// `id` lets the main process match the answer to its query. `worker` is an index in `ports.workers`, `name`
/// is the name of the query's type, and `query` is its JSON.
pub(super) fn queue_query(
    config: &Config,
    uplink: &Arc<Uplink>,
    ports: &Arc<Ports>,
    id: u64,
    worker: usize,
    name: &str,
    query: Vec<u8>,
) {
    let Some(&(_, run_query)) = config.queries.iter().find(|(known, _)| known == name) else {
        let reason = format!("the state's process doesn't know this query: add `.answers::<{name}>()` there");
        return uplink.tell(ports, &Up::Answer { id, outcome: Err(QueryError::Invalid(reason)) }, &[]);
    };
    let uplink = Arc::clone(uplink);
    // `ports` will own the closure below, so a strong reference in the closure would create a cycle.
    let weak_ports = Arc::downgrade(ports);
    ports.workers[worker].query_desk.push(Box::new(move |state, sequence| {
        let Some(ports) = weak_ports.upgrade() else { return };
        match run_query(state, &query) {
            Ok(result) => uplink.tell(&ports, &Up::Answer { id, outcome: Ok(sequence) }, &result),
            Err(error) => uplink.tell(&ports, &Up::Answer { id, outcome: Err(error) }, &[]),
        }
    }));
    ports.workers[worker].query_desk.run_if_parked();
}

impl<D: Declaration> Builder<D> {
    /// Lets this process answer a [`Query`] while it [runs stages](Self::run_stages) for another process.
    ///
    /// # Panics
    /// Panics if a query with the same name has already been registered.
    pub fn answers<Q: Query>(mut self) -> Self {
        let queries = &mut self.config.queries;
        let name = short_type_name::<Q>();
        assert!(
            queries.iter().all(|(known, _)| *known != name),
            "two queries are named `{name}`: rename one"
        );
        queries.push((name, run_encoded::<Q>));
        self
    }
}

/// Queries of a state that may be in another process. These methods need the feature `processes`.
impl<D: Declaration> Service<D> {
    /// Runs a query in the process that has the state: see [`Request::ask`].
    pub fn ask<Q: Query, const STAGE: usize>(&self, query: Q) -> Result<Answer<Q::Output>, CallError>
    where
        D: Keeps<Q::State, STAGE>,
    {
        self.request().ask(query)
    }
}

/// Queries of a state that may be in another process. These methods need the feature `processes`.
impl<D: Declaration> Request<'_, D> {
    /// Runs a query in the process that has the state, with the same guarantees as [`query`](Self::query).
    pub fn ask<Q: Query, const STAGE: usize>(self, query: Q) -> Result<Answer<Q::Output>, CallError>
    where
        D: Keeps<Q::State, STAGE>,
    {
        const { assert!(D::STAGES[STAGE].workers == 1, "this stage is a shard: use `ask_workers`") };
        let query = Arc::new(query);
        self.retry(|deadline| self.try_ask(STAGE, 0, &query, deadline))?.wait()
    }

    /// Like [`ask`](Self::ask), for a task on any executor.
    pub async fn ask_async<Q: Query, const STAGE: usize>(
        self,
        query: Q,
    ) -> Result<Answer<Q::Output>, CallError>
    where
        D: Keeps<Q::State, STAGE>,
    {
        const { assert!(D::STAGES[STAGE].workers == 1, "this stage is a shard: use `ask_workers`") };
        let query = Arc::new(query);
        self.retry_async(|deadline| self.try_ask(STAGE, 0, &query, deadline)).await?.await
    }

    /// Like [`ask`](Self::ask), for every worker of a shard: see [`query_workers`](Self::query_workers).
    pub fn ask_workers<Q: Query, const STAGE: usize>(
        self,
        query: Q,
    ) -> Result<Answer<Vec<Q::Output>>, CallError>
    where
        D: Keeps<Q::State, STAGE>,
    {
        let query = Arc::new(query);
        let workers = 0..D::STAGES[STAGE].workers;
        let pending: Vec<_> = self.retry(|deadline| {
            workers.clone().map(|worker| self.try_ask(STAGE, worker, &query, deadline)).collect()
        })?;
        let answers = pending.into_iter().map(Pending::wait).collect::<Result<Vec<_>, CallError>>()?;
        Ok(combine(answers))
    }

    /// Tries once to send a query to a worker: over the link if another process runs the stage, and otherwise
    /// as a closure.
    fn try_ask<Q: Query>(
        &self,
        stage: usize,
        worker: usize,
        query: &Arc<Q>,
        deadline: Option<Instant>,
    ) -> Result<Pending<Q::Output>, CallError> {
        let ports = self.queried_ports()?;
        let query = Arc::clone(query);
        if let Some(link) = link_to(&ports, stage) {
            return ask_over_link::<Q>(&link, ports.worker_index(stage, worker), &query, deadline);
        }
        // `try_query` takes the closure in an `Option`, so that a caller can reuse it after a failure. This
        // function doesn't reuse it.
        let read = move |state: &Q::State, _| query.run(state);
        self.try_query(stage, worker, &mut Some(read), deadline)
    }
}

fn link_to(ports: &Ports, stage: usize) -> Option<Arc<Link>> {
    let peers = ports.peers.get()?;
    // In the main process, `peers` is a `Links`. In a stage process it is an `Uplink`, so the downcast fails.
    let links = (&**peers as &dyn Any).downcast_ref::<Links>()?;
    links.of(stage).cloned()
}

/// Sends a query as JSON to a worker in another process. `worker` is an index into `Ports::workers`.
fn ask_over_link<Q: Query>(
    link: &Link,
    worker: usize,
    query: &Q,
    deadline: Option<Instant>,
) -> Result<Pending<Q::Output>, CallError> {
    let encoded = serde_json::to_vec(query).map_err(|error| CallError::Invalid {
        reason: format!("the query can't be encoded as JSON: {error}"),
    })?;
    let (promise, pending) = promise(deadline);
    let complete =
        Box::new(move |outcome, result: &[u8]| promise.complete(decode_answer::<Q>(outcome, result)));
    link.ask(worker, &short_type_name::<Q>(), &encoded, complete);
    Ok(pending)
}

/// Turns another process's response to a query into the caller's answer. If the query has succeeded,
/// `outcome` has the last sequence that the state included, and `result` is the query's output as JSON.
fn decode_answer<Q: Query>(outcome: Result<Sequence, QueryError>, result: &[u8]) -> Outcome<Q::Output> {
    let sequence = outcome.map_err(|error| match error {
        QueryError::Invalid(reason) => CallError::Invalid { reason },
        QueryError::Panicked(reason) => CallError::QueryPanicked { reason },
    })?;
    match serde_json::from_slice(result) {
        Ok(value) => Ok(Answer::new(sequence, value)),
        Err(error) => Err(CallError::Invalid { reason: describe_mismatch::<Q>(&error) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_no_modules() {
        assert_eq!(short_type_name::<Config>(), "Config");
        assert_eq!(short_type_name::<Vec<(String, Config)>>(), "Vec<(String,Config)>");
    }
}
