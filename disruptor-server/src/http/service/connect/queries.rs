//! The queries in flight on one connection.
//!
//! Queries that arrive together and differ only in their bodies run as one batch. They share a read index, a
//! timeout and a turn at the stage's state, each of which costs more than a small query itself.

use std::iter::{self, Zip};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use std::vec;

use disruptor_api::wire::LINEARIZABLE;
use disruptor_engine::memory::{Reservation, Use};
use disruptor_service::CallError;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::Peer;
use crate::http::body::{COPIES, refuse_for_memory};
use crate::http::problem::ApiError;
use crate::http::service::failure::to_http_error;
use crate::http::service::input::{check_size, check_timeout};
use crate::http::service::wait::{read_index, run_queries};
use crate::http::target::Route;
use crate::services::{QueryLimits, Replied, RequestError};

/// The memory of a running query, without its body.
const QUERY_BYTES: usize = 2 << 10;

type Outcome = Result<Replied, ApiError>;

/// One for each query of a batch.
type Outcomes = Box<dyn Iterator<Item = Outcome> + Send>;

/// The numbers of a batch's queries. A cancelled query has none.
type Numbers = Vec<Option<u64>>;

pub(super) struct Queries {
    peer: Arc<Peer>,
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
    memory: Reservation,
}

struct Running {
    numbers: Numbers,
    outcomes: BoxFuture<'static, Outcomes>,
}

impl Future for Running {
    type Output = (Numbers, Outcomes);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.outcomes.poll_unpin(context).map(|outcomes| (std::mem::take(&mut self.numbers), outcomes))
    }
}

impl Queries {
    pub(super) fn new(peer: &Arc<Peer>) -> Self {
        let peer = Arc::clone(peer);
        Self { peer, open: None, running: FuturesUnordered::new(), finished: None, unanswered: 0 }
    }

    pub(super) fn unanswered(&self) -> usize {
        self.unanswered
    }

    /// Takes a query, which starts with the next [`poll_answer`](Self::poll_answer). An empty `name` is none.
    pub(super) fn add(&mut self, number: u64, name: &str, body: &[u8], after: i64, timeout_millis: u32) {
        self.unanswered += 1;
        if let Err(refusal) = self.try_add(number, name, body, after, timeout_millis) {
            let outcomes = Box::pin(async { fail_all(refusal) });
            self.running.push(Running { numbers: vec![Some(number)], outcomes });
        }
    }

    fn try_add(
        &mut self,
        number: u64,
        name: &str,
        body: &[u8],
        after: i64,
        timeout_millis: u32,
    ) -> Result<(), ApiError> {
        let timeout = check_timeout(f64::from(timeout_millis) / 1e3)?;
        check_size(body, self.peer.max_body_bytes)?;
        if self
            .open
            .as_ref()
            .is_some_and(|(_, it)| (&*it.name, it.after, it.timeout) != (name, after, timeout))
        {
            self.start_open_batch();
        }
        let peer = &self.peer;
        let (numbers, batch) = self.open.get_or_insert_with(|| {
            let batch = Batch {
                name: name.to_owned(),
                after,
                timeout,
                arrived: Instant::now(),
                bodies: Vec::new(),
                offsets: vec![0],
                memory: peer.account.empty(Use::Requests),
            };
            (Vec::new(), batch)
        });
        if !batch.memory.try_resize(batch.memory.bytes() + QUERY_BYTES + name.len() + COPIES * body.len()) {
            return Err(refuse_for_memory(&peer.app, "the server has no memory for this query now"));
        }
        numbers.push(Some(number));
        batch.bodies.extend_from_slice(body);
        batch.offsets.push(batch.bodies.len());
        Ok(())
    }

    fn start_open_batch(&mut self) {
        if let Some((numbers, batch)) = self.open.take().filter(|(numbers, _)| !numbers.is_empty()) {
            self.running.push(Running { numbers, outcomes: Box::pin(batch.run(Arc::clone(&self.peer))) });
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
            let Poll::Ready(Some((numbers, outcomes))) = self.running.poll_next_unpin(context) else {
                return None;
            };
            self.finished = Some(iter::zip(numbers, outcomes));
        }
    }
}

fn fail_all(error: ApiError) -> Outcomes {
    Box::new(iter::repeat(error).map(Err))
}

impl Batch {
    async fn run(self, peer: Arc<Peer>) -> Outcomes {
        let Self { name, after, timeout, arrived, bodies, offsets, memory } = self;
        let mut limits = QueryLimits { after, timeout, arrived };
        if after == LINEARIZABLE {
            match read_index(&peer.app, &peer.service, limits).await {
                Ok((sequence, _)) => limits.after = sequence,
                Err(error) => return fail_all(error),
            }
        }
        let name = Some(name).filter(|name| !name.is_empty());
        let explain = {
            let (service, name) = (Arc::clone(&peer.service), name.clone());
            move |error| to_http_error(&service, Route::Query(name.as_deref()), error)
        };
        let run = |bodies| {
            run_queries(&peer.app, &peer.service, name.as_deref(), peer.identity.as_ref(), bodies, limits)
        };
        let bodies = Vec::from_iter(offsets.windows(2).map(|bounds| &bodies[bounds[0]..bounds[1]]));
        let answers = match run(&bodies).await {
            Ok(answers) => answers,
            // One body has failed the batch. Queries change nothing, so each can run again, alone.
            Err(RequestError::Invalid(_) | RequestError::Service(CallError::QueryPanicked { .. }))
                if bodies.len() > 1 =>
            {
                let alone = join_all(bodies.chunks(1).map(run)).await.into_iter();
                Box::new(alone.map(|answers| answers?.next().expect("each query has an answer")))
            }
            Err(error) => return fail_all(explain(error)),
        };
        Box::new(answers.map(move |answer| {
            let _held = &memory;
            answer.map_err(&explain)
        }))
    }
}
