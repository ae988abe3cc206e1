//! Sends a leader's entries and commits to one follower.
//!
//! Appends don't wait for replies, but arrive in their order, because they share a connection. Any error ends
//! the stream of appends, and openraft then begins another one from what the follower has confirmed.
//!
//! A request announces a commit by carrying the id of the leader's last committed entry. That wakes the
//! follower, so announcements are delayed. The last commit must still be announced. A request may therefore
//! omit the announcement only if it has uncommitted entries, whose commit will cause another request.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, Stream, StreamExt};
use openraft::errors::RPCError;
use openraft::network::{NetStreamAppend, RPCOption};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, Sleep};

use super::link::{Link, Pending, unexpected};
use super::network::{Client, Network, unreachable};
use crate::raft::formats::message::{Protocol, Reply};
use crate::raft::formats::types::{Ballot, Id, LARGE_BYTES, Types, content_bytes};

/// From this size on, the cost of a batch depends more on its bytes than on what each append costs anyway.
pub(crate) const BULK_BYTES: usize = 8 << 10;

/// Followers hear of commits at most this often, so that they apply several entries with each wake-up. Only a
/// linearizable query on a follower waits for that. An append without entries only announces a commit, so it
/// waits for one with entries.
const COMMIT_DELAY: Duration = Duration::from_millis(5);

/// The same while appends of [`BULK_BYTES`] follow each other. A follower's stages then find more in their
/// caches.
const BULK_COMMIT_DELAY: Duration = Duration::from_millis(20);

/// An append of this size or more doesn't pause a follower that [trails](Trailing), because gathering even
/// larger appends would save little.
const MAX_TRAILING_BYTES: usize = 512 << 10;

const MAX_IN_FLIGHT_APPENDS: usize = 64;
const MAX_IN_FLIGHT_BYTES: usize = 8 << 20;

/// How long an append may take, plus a microsecond for each byte. openraft purges no entry that is in flight,
/// so a follower with a hung disk would otherwise fill the leader's memory.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);

type Appended = Result<AppendResult<Types>, RPCError<Types>>;

impl NetStreamAppend<Types> for Client {
    /// Returns a stream that sends the requests from `input` to the follower, and yields their replies in
    /// order.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            let mut input = input.fuse();
            // Wait for the first request, and only then look up the link. After an error, openraft's backoff
            // delays that request, and the follower may reconnect meanwhile.
            let Some(first) = input.next().await else { return Ok(futures_util::stream::empty().boxed()) };
            let mut appends = Appends {
                client: self,
                link: self.link().map_err(unreachable)?,
                input,
                in_flight: VecDeque::new(),
                bytes_in_flight: 0,
                oldest_since: Instant::now(),
                encoding: None,
                delayed_announcement: None,
                last_announced_at: None,
                trailing: None,
                timer: Box::pin(tokio::time::sleep(APPEND_TIMEOUT)),
                has_failed: false,
            };
            appends.send(first);
            Ok(appends.boxed())
        })
    }
}

/// A request that awaits its reply.
struct Flight {
    reply: Pending,
    vote: Ballot,
    /// The index after the last entry that the follower had acknowledged when the request was sent. If the
    /// reply reports a conflict below that index, the follower has lost entries.
    acknowledged_end: u64,
    bytes: usize,
}

/// If the leader has few cores, one follower that commits don't need gets its entries only as often as it
/// hears of commits. It then syncs and replies once for several batches. If another replica stalls, a commit
/// waits for up to that delay, after which this follower is needed, and stops trailing.
struct Trailing<'a> {
    /// A remote standby needs none, because no commit ever waits for it.
    _permit: Option<SemaphorePermit<'a>>,
    /// It gets no entries before this time.
    paused_until: Option<Instant>,
}

/// A request without entries, which waits for one with entries to replace it.
struct DelayedAnnouncement {
    request: AppendEntriesRequest<Types>,
    due: Instant,
}

/// Sends appends without waiting for replies, and yields the replies in order.
struct Appends<'a, S> {
    client: &'a Client,
    link: Arc<Link>,
    input: futures_util::stream::Fuse<S>,
    in_flight: VecDeque<Flight>,
    bytes_in_flight: usize,
    /// When the oldest flight became the oldest. Its timeout counts from then.
    oldest_since: Instant,
    /// The job that encodes and queues a large request. No later request may be sent before it has ended.
    encoding: Option<BoxFuture<'static, ()>>,
    delayed_announcement: Option<DelayedAnnouncement>,
    /// When a request last announced a commit.
    last_announced_at: Option<Instant>,
    trailing: Option<Trailing<'a>>,
    timer: Pin<Box<Sleep>>,
    /// Whether the stream has yielded an error, after which it must end. On a former leader, openraft polls
    /// the stream to its end, and purges no entries before that.
    has_failed: bool,
}

impl<S> Appends<'_, S> {
    fn send(&mut self, request: AppendEntriesRequest<Types>) {
        assert!(self.encoding.is_none(), "no append overtakes a large one");
        let vote = request.vote.into();
        let bytes: usize = request.entries.iter().map(content_bytes).sum();
        let is_bulk = request.entries.iter().any(|entry| content_bytes(entry) >= BULK_BYTES);
        let delay = if is_bulk { BULK_COMMIT_DELAY } else { COMMIT_DELAY };
        let now = Instant::now();
        // A pause lets a follower that trails get several batches in one request. It may delay the following
        // requests, but never this one.
        if let Some(trailing) = &mut self.trailing {
            let log = &self.client.network.log;
            let reaches_end_of_log =
                request.entries.last().is_some_and(|last| Some(last.log_id.into()) == log.state().last());
            // A pause helps only if no more entries are waiting already, and the requests are still small.
            trailing.paused_until = (reaches_end_of_log && bytes < MAX_TRAILING_BYTES).then_some(now + delay);
        }
        let committed = self.announce_commit_if_due(&request, now, delay);
        let previous = request.prev_log_id.map(Into::into);
        let entries = request.entries.into_iter().map(Into::into).collect();
        // This matters only for a service's stream. `checked` is the range of events whose outputs the
        // service has checked on the leader, so that the follower needn't check them again.
        let checked = self.client.network.log.stream().checked();
        let append = Protocol::Append { vote, previous, entries, committed, checked };
        let reply = if bytes < LARGE_BYTES {
            self.client.send(&self.link, append)
        } else {
            // On Raft's thread, the encoding would hold up all groups and connections of this node.
            let request = self.client.request(append);
            let link = Arc::clone(&self.link);
            let (number, reply) = link.begin_call();
            let job = self.client.network.endpoint.world.unblock(move || link.send_large(number, &request));
            self.encoding = Some(job.boxed());
            reply
        };
        if self.in_flight.is_empty() {
            self.oldest_since = now;
        }
        let acknowledged_end = self.client.acknowledged_end(vote);
        self.in_flight.push_back(Flight { reply, vote, acknowledged_end, bytes });
        self.bytes_in_flight += bytes;
        self.delayed_announcement = None;
    }

    /// Polls the job that encodes a large request, and returns true if it has ended or there is none.
    /// Otherwise the job's end wakes this task.
    fn poll_encoding_done(&mut self, context: &mut Context<'_>) -> bool {
        if let Some(job) = &mut self.encoding
            && job.poll_unpin(context).is_ready()
        {
            self.encoding = None;
        }
        self.encoding.is_none()
    }

    /// Returns the id of the last committed entry, if the message for `request` should announce it to the
    /// follower. Returns `None` if the announcement can wait.
    #[inline]
    fn announce_commit_if_due(
        &mut self,
        request: &AppendEntriesRequest<Types>,
        now: Instant,
        delay: Duration,
    ) -> Option<Id> {
        // Each announcement wakes the follower, so skip this one if the last was less than `delay` ago. But a
        // later request must make up for it. One is sure to follow if `request` has uncommitted entries,
        // because their commit causes another request.
        let will_another_follow =
            request.entries.last().is_some_and(|last| Some(last.log_id) > request.leader_commit);
        if will_another_follow && self.last_announced_at.is_some_and(|at| now - at < delay) {
            return None;
        }
        self.last_announced_at = Some(now);
        request.leader_commit.map(Into::into)
    }

    /// Makes the stream end at its next poll, and converts the error for openraft.
    fn end_with_error(&mut self, error: io::Error) -> RPCError<Types> {
        self.has_failed = true;
        unreachable(error).into()
    }

    fn paused_until(&self) -> Option<Instant> {
        self.trailing.as_ref()?.paused_until
    }

    /// Removes the oldest request in flight, and converts its reply for openraft. The inner error is a
    /// refusal by the follower, and the outer error is a failure of the request.
    fn finish_oldest(&mut self, reply: io::Result<Reply>) -> io::Result<AppendResult<Types>> {
        let Flight { vote, acknowledged_end, bytes, .. } =
            self.in_flight.pop_front().expect("it has replied");
        self.bytes_in_flight -= bytes;
        self.oldest_since = Instant::now();
        assert!(
            self.bytes_in_flight == 0 || !self.in_flight.is_empty(),
            "only appends in flight count as bytes"
        );
        match self.client.fail_if_superseded(reply?)? {
            Reply::Appended(last) => {
                self.client.record_acknowledged(vote, last);
                self.decide_trailing(last);
                Ok(Ok(last.map(Into::into)))
            }
            // A conflict at an index that the follower had acknowledged means that it has lost entries.
            // Report a failed request instead: given the conflict, openraft would either panic, or go on
            // relying on this follower.
            Reply::Conflict(id) if id.index < acknowledged_end => {
                // Tell the follower to reopen with a new id, and don't wait for its reply.
                drop(self.client.send(&self.link, Protocol::Forgot));
                Err(io::Error::other("the follower has lost entries that it had acknowledged"))
            }
            Reply::Conflict(id) => Ok(Err(AppendError::Conflict { log_id: id.into(), hint: None })),
            Reply::Vote(higher) => Ok(Err(AppendError::HigherVote(higher.into()))),
            _ => Err(unexpected()),
        }
    }

    /// Decides after each reply whether this follower trails.
    fn decide_trailing(&mut self, last_acknowledged: Option<Id>) {
        let Network { endpoint, log, trailing_permit, .. } = &self.client.network;
        if !endpoint.is_at_own_site(self.client.disk) {
            self.trailing.get_or_insert(Trailing { _permit: None, paused_until: None });
            return;
        }
        // A follower may trail only if the leader can commit without it. If the acknowledged entry is
        // committed already, the other replicas have formed a majority without this follower.
        let may_trail = endpoint.has_few_cores && last_acknowledged <= log.state().committed;
        if !may_trail {
            self.trailing = None;
            return;
        }
        // All followers share one permit, so that only one of them trails. If this follower holds the permit
        // already, `try_acquire` fails, and `self.trailing` stays as it is.
        if let Ok(permit) = trailing_permit.try_acquire() {
            self.trailing = Some(Trailing { _permit: Some(permit), paused_until: None });
        }
    }

    /// Sends the requests that openraft has ready, unless a large request is being encoded, the follower
    /// trails and is paused, or too much is in flight.
    fn send_ready_requests(&mut self, context: &mut Context<'_>)
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Unpin,
    {
        while self.poll_encoding_done(context)
            && self.paused_until().is_none()
            && self.in_flight.len() < MAX_IN_FLIGHT_APPENDS
            && self.bytes_in_flight < MAX_IN_FLIGHT_BYTES
            && let Poll::Ready(Some(request)) = self.input.poll_next_unpin(context)
        {
            // A request without entries only announces a commit. Delay it briefly, in case a request with
            // entries follows and replaces it.
            if request.entries.is_empty() {
                // Keep the earlier due time, so that a series of requests without entries can't delay the
                // announcement forever.
                let due = self
                    .delayed_announcement
                    .take()
                    .map_or_else(|| Instant::now() + COMMIT_DELAY, |it| it.due);
                self.delayed_announcement = Some(DelayedAnnouncement { request, due });
            } else {
                self.send(request);
            }
        }
    }

    fn reply_deadline(&self) -> Option<Instant> {
        let oldest = self.in_flight.front()?;
        let transfer_time = Duration::from_micros(oldest.bytes as u64);
        Some(self.oldest_since + APPEND_TIMEOUT + transfer_time)
    }

    /// Does whatever is due at `now`. Fails if the oldest request in flight has timed out.
    fn do_due_work(&mut self, now: Instant) -> io::Result<()> {
        if self.reply_deadline().is_some_and(|deadline| deadline <= now) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        if let Some(trailing) = &mut self.trailing {
            trailing.paused_until.take_if(|until| *until <= now);
        }
        if let Some(delayed) = self.delayed_announcement.take_if(|delayed| delayed.due <= now) {
            self.send(delayed.request);
        }
        Ok(())
    }
}

impl<S: Stream<Item = AppendEntriesRequest<Types>> + Unpin> Stream for Appends<'_, S> {
    type Item = Appended;

    /// While it waits for the next reply, this also checks its timeout, and sends the requests that were
    /// delayed.
    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Appended>> {
        let this = &mut *self;
        if this.has_failed {
            return Poll::Ready(None);
        }
        loop {
            this.send_ready_requests(context);
            if let Some(oldest) = this.in_flight.front_mut()
                && let Poll::Ready(reply) = oldest.reply.poll_unpin(context)
            {
                let appended = this.finish_oldest(reply).map_err(|error| this.end_with_error(error));
                return Poll::Ready(Some(appended));
            }
            let announcement_due = this.delayed_announcement.as_ref().map(|delayed| delayed.due);
            let Some(due) =
                [this.reply_deadline(), announcement_due, this.paused_until()].into_iter().flatten().min()
            else {
                // Nothing is in flight or delayed, so only openraft can bring more work.
                return if this.input.is_done() { Poll::Ready(None) } else { Poll::Pending };
            };
            // Setting the timer costs a system call, so do it only if the timer would fire after `due`, or
            // has already fired before `due`. A timer that is merely set too early is left to fire.
            let is_too_late = due < this.timer.deadline();
            let has_fired_early = this.timer.is_elapsed() && due > this.timer.deadline();
            if is_too_late || has_fired_early {
                this.timer.as_mut().reset(due);
            }
            ready!(this.timer.as_mut().poll(context));
            if let Err(timeout) = this.do_due_work(Instant::now()) {
                return Poll::Ready(Some(Err(this.end_with_error(timeout))));
            }
        }
    }
}
