//! The queries in flight on one connection.
//!
//! Queries that arrive together and differ only in their bodies run as one batch. They share a read index, a
//! timeout and a turn at the stage's state, each of which costs more than a small query itself. If the
//! answers are large, the batch runs in rounds, and the next round waits until the socket has taken the last.

use std::iter::{self, Zip};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use std::vec;

use disruptor_api::wire::LINEARIZABLE;
use disruptor_engine::memory::{Reservation, Use};
use disruptor_service::CallError;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::ClientContext;
use crate::http::body::{COPIES, refuse_for_memory};
use crate::http::problem::{ApiError, Result};
use crate::http::service::failure::to_http_error;
use crate::http::service::input::{check_size, check_timeout};
use crate::http::service::wait::{read_index, run_queries};
use crate::http::target::Route;
use crate::services::{Answers, QueryLimits, Replied, RequestError};

/// The memory of a running query, without its body.
const QUERY_BYTES: usize = 2 << 10;

type Outcome = Result<Replied>;

/// One for each query of a round.
type Outcomes = Box<dyn Iterator<Item = Outcome> + Send>;

/// The numbers of a batch's queries. A cancelled query has none.
type Numbers = Vec<Option<u64>>;

pub(super) struct Queries {
    client_context: Arc<ClientContext>,
    /// The batch that further queries may join.
    open: Option<(Numbers, Batch)>,
    running: FuturesUnordered<Running>,
    /// The batch whose outcomes are being written.
    finished: Option<Zip<vec::IntoIter<Option<u64>>, Outcomes>>,
    unanswered: usize,
}

struct Batch {
    name: String,
    after: i64,
    timeout: Duration,
    arrived: Instant,
    bodies: Vec<u8>,
    /// A zero, and then the end of each body.
    offsets: Vec<usize>,
    /// How many queries have their outcomes.
    answered: usize,
    /// Limits the bodies that a round parses.
    max_round_queries: usize,
    /// Set once one body has failed a round. Queries change nothing, so each can run again, alone.
    runs_singly: bool,
    memory: Reservation,
}

struct Round {
    outcomes: Outcomes,
    /// The number of the outcomes, and the batch, if it has further queries.
    rest: Option<(usize, Batch)>,
}

struct Running {
    numbers: Numbers,
    round: BoxFuture<'static, Round>,
}

impl Future for Running {
    type Output = (Numbers, Round);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.round.poll_unpin(context).map(|round| (std::mem::take(&mut self.numbers), round))
    }
}

impl Queries {
    pub(super) fn new(client_context: &Arc<ClientContext>) -> Self {
        let client_context = Arc::clone(client_context);
        Self { client_context, open: None, running: FuturesUnordered::new(), finished: None, unanswered: 0 }
    }

    pub(super) fn unanswered(&self) -> usize {
        self.unanswered
    }

    /// Takes a query, which starts with the next [`poll_answer`](Self::poll_answer). An empty `name` is none.
    pub(super) fn add(&mut self, number: u64, name: &str, body: &[u8], after: i64, timeout_millis: u32) {
        self.unanswered += 1;
        if let Err(refusal) = self.try_add(number, name, body, after, timeout_millis) {
            let round = Box::pin(async { fail_all(refusal) });
            self.running.push(Running { numbers: vec![Some(number)], round });
        }
    }

    fn try_add(&mut self, number: u64, name: &str, body: &[u8], after: i64, timeout_millis: u32) -> Result {
        let timeout = check_timeout(f64::from(timeout_millis) / 1e3)?;
        check_size(body, self.client_context.max_body_bytes)?;
        if self
            .open
            .as_ref()
            .is_some_and(|(_, it)| (&*it.name, it.after, it.timeout) != (name, after, timeout))
        {
            self.start_open_batch();
        }
        let client_context = &self.client_context;
        let (numbers, batch) = self.open.get_or_insert_with(|| {
            let batch = Batch {
                name: name.to_owned(),
                after,
                timeout,
                arrived: Instant::now(),
                bodies: Vec::new(),
                offsets: vec![0],
                answered: 0,
                max_round_queries: usize::MAX,
                runs_singly: false,
                memory: client_context.account.empty(Use::Requests),
            };
            (Vec::new(), batch)
        });
        if !batch.memory.try_resize(batch.memory.bytes() + QUERY_BYTES + name.len() + COPIES * body.len()) {
            return Err(refuse_for_memory(
                &client_context.app,
                "the server has no memory for this query now",
            ));
        }
        numbers.push(Some(number));
        batch.bodies.extend_from_slice(body);
        batch.offsets.push(batch.bodies.len());
        Ok(())
    }

    fn start_open_batch(&mut self) {
        if let Some((numbers, batch)) = self.open.take() {
            self.start_round(numbers, batch);
        }
    }

    /// The round begins when `running` is next polled, which is after `finished` has been written.
    fn start_round(&mut self, numbers: Numbers, batch: Batch) {
        if numbers.iter().any(Option::is_some) {
            self.running
                .push(Running { numbers, round: Box::pin(batch.run(Arc::clone(&self.client_context))) });
        }
    }

    /// Forgets a query, so that it doesn't count towards the limit beyond which the server stops reading.
    pub(super) fn cancel(&mut self, number: u64) {
        self.start_open_batch();
        let mut numbers = self.running.iter_mut().flat_map(|batch| &mut batch.numbers);
        let Some(cancelled) = numbers.find(|it| **it == Some(number)) else { return };
        *cancelled = None;
        self.unanswered -= 1;
        // `FuturesUnordered` can't remove a single future, so rebuild it.
        let all = std::mem::take(&mut self.running);
        self.running = all.into_iter().filter(|batch| batch.numbers.iter().any(Option::is_some)).collect();
    }

    /// Returns the number and the outcome of a query that has finished.
    #[inline]
    pub(super) fn poll_answer(&mut self, context: &mut Context<'_>) -> Option<(u64, Outcome)> {
        if self.unanswered == 0 {
            self.finished = None;
            return None;
        }
        self.start_open_batch();
        loop {
            let mut outcomes = self.finished.iter_mut().flatten();
            if let Some(answer) = outcomes.find_map(|(number, outcome)| Some((number?, outcome))) {
                self.unanswered -= 1;
                return Some(answer);
            }
            self.finished = None;
            let Poll::Ready(Some((mut numbers, round))) = self.running.poll_next_unpin(context) else {
                return None;
            };
            if let Some((answered, batch)) = round.rest {
                self.start_round(numbers.split_off(answered), batch);
            }
            self.finished = Some(iter::zip(numbers, round.outcomes));
        }
    }
}

fn fail_all(error: ApiError) -> Round {
    Round { outcomes: Box::new(iter::repeat(error).map(Err)), rest: None }
}

impl Batch {
    async fn run(mut self, client_context: Arc<ClientContext>) -> Round {
        let mut limits = QueryLimits { after: self.after, timeout: self.timeout, arrived: self.arrived };
        if self.after == LINEARIZABLE {
            match read_index(&client_context.app, &client_context.service, limits).await {
                Ok((sequence, _)) => (self.after, limits.after) = (sequence, sequence),
                Err(error) => return fail_all(error),
            }
        }
        let name = Some(self.name.clone()).filter(|name| !name.is_empty());
        let explain = {
            let (service, name) = (Arc::clone(&client_context.service), name.clone());
            move |error| to_http_error(&service, Route::Query(name.as_deref()), error)
        };
        let ClientContext { app, service, account, identity, .. } = &*client_context;
        loop {
            let bodies = self.next_bodies();
            let ran =
                run_queries(app, service, account, name.as_deref(), identity.as_ref(), &bodies, limits).await;
            match ran {
                Ok(Answers { list, memory, .. }) => {
                    let count = list.len();
                    return self.end_round(
                        count,
                        list.into_iter().map(move |answer| {
                            let _held = &memory;
                            answer.map_err(&explain)
                        }),
                    );
                }
                Err(
                    error @ (RequestError::Invalid(_)
                    | RequestError::Service(CallError::QueryPanicked { .. })),
                ) => {
                    if bodies.len() == 1 {
                        return self.end_round(1, iter::once(Err(explain(error))));
                    }
                    self.runs_singly = true;
                }
                Err(error) => return fail_all(explain(error)),
            }
        }
    }

    fn next_bodies(&self) -> Vec<&[u8]> {
        let count = if self.runs_singly { 1 } else { self.max_round_queries };
        let bounds = self.offsets[self.answered..].windows(2).take(count);
        bounds.map(|bounds| &self.bodies[bounds[0]..bounds[1]]).collect()
    }

    fn end_round(mut self, count: usize, outcomes: impl Iterator<Item = Outcome> + Send + 'static) -> Round {
        self.answered += count;
        self.max_round_queries = 2 * count;
        if self.answered + 1 < self.offsets.len() {
            return Round { outcomes: Box::new(outcomes), rest: Some((count, self)) };
        }
        // The queries' own reservation also covers their small answers.
        let memory = self.memory;
        Round { outcomes: Box::new(outcomes.inspect(move |_| _ = memory.bytes())), rest: None }
    }
}
