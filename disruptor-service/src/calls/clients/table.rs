//! The replies that clients haven't acknowledged. `docs/reference/formats.md` specifies how a snapshot stores
//! them.
//!
//! A client numbers its calls, and sends the unanswered ones again when it reconnects. This table has their
//! replies, so that no call is applied twice. A client *acknowledges* a number when it needs no more replies
//! below that number. A call's *sequence* is its place in the service's log.
//!
//! The table *forgets* a client that has long been silent, or to make room. Replicas may forget different
//! clients. That is safe, because each replica knows the last sequence that it may have forgotten, and
//! reports an unknown outcome instead of applying a call again.

use std::collections::{HashMap, VecDeque};

use disruptor_engine::fields::{Fields, put_bytes};
use disruptor_journal::{BoxError, EncodeBuffer, Sequence};

use crate::base::error::CallError;
use crate::base::stamp::Stamp;
use crate::base::sync::catch;
use crate::calls::pending::{Answer, Outcome};
use crate::stored::codec::encode_reply;
use crate::stored::entry::ClientCall;

/// A client is forgotten this long after its last call, by the log's time.
const CLIENT_TIMEOUT_NANOS: u64 = 600 * 1_000_000_000;

/// Above these limits, the clients that have been silent for the longest are forgotten early.
const MAX_CLIENTS: usize = 100_000;
const MAX_STORED_BYTES: usize = 64 << 20;

/// Above this, a client loses its own oldest replies. In a full table, it keeps only the small share.
const MAX_CLIENT_BYTES: usize = 16 << 20;
const SMALL_SHARE_BYTES: usize = 256 << 10;

/// The kinds of stored calls in a snapshot.
const REPLIED: u32 = 0;
const SKIPPED: u32 = 1;
const UNAVAILABLE: u32 = 2;

#[derive(Clone)]
pub(crate) struct Clients<R> {
    /// The client of the last call, which is kept apart so that its further calls need no lookup.
    current: Option<(u128, Client<R>)>,
    others: HashMap<u128, Client<R>>,
    /// No forgotten client has a call after this sequence.
    forgotten: Sequence,
    stored_bytes: usize,
    /// The time from which a client may have expired.
    next_expiry: u64,
}

#[derive(Clone)]
struct Client<R> {
    /// The number of the first call since the client became known, and the number after its last call.
    first: u64,
    next: u64,
    /// The sequence and time of the last call.
    last: Stamp,
    calls: VecDeque<Stored<R>>,
    /// The sum of the calls' sizes.
    bytes: usize,
}

impl<R> Client<R> {
    fn new(first: u64, next: u64, last: Stamp) -> Self {
        Self { first, next, last, calls: VecDeque::new(), bytes: 0 }
    }

    #[inline]
    fn push(&mut self, call: Stored<R>) {
        self.bytes += call.bytes;
        self.calls.push_back(call);
    }

    /// Whether the client's last call is the entry directly before `sequence`.
    #[inline(always)]
    fn has_called_just_before(&self, sequence: Sequence) -> bool {
        self.last.sequence == sequence - 1
    }

    /// Stores the reply to the client's next call, and returns the bytes that this takes.
    #[inline(always)]
    fn push_next(&mut self, stamp: Stamp, reply: Result<R, NoReply>, reply_bytes: usize) -> usize {
        let bytes = size_of::<Stored<R>>() + reply_bytes;
        self.push(Stored { number: self.next, sequence: stamp.sequence, bytes, reply });
        self.next = self.next.saturating_add(1);
        self.last = stamp;
        bytes
    }

    /// Drops the calls below this number, and returns the bytes that were freed.
    #[inline]
    fn acknowledge(&mut self, below: u64) -> usize {
        let calls_before = self.calls.len();
        let count = self.calls.partition_point(|call| call.number < below);
        let freed_bytes: usize = self.calls.drain(..count).map(|call| call.bytes).sum();
        self.bytes -= freed_bytes;
        // Free the capacity that a past burst has left, once it is far more than the client needs. The need
        // is measured by `calls_before`, because even a busy client may have no calls left after the drain.
        let max_kept_capacity = 64 + 8 * calls_before;
        if self.calls.capacity() > max_kept_capacity {
            self.calls.shrink_to_fit();
        }
        freed_bytes
    }

    /// Drops the oldest replies until the client takes at most `kept_bytes`, or has no reply left. Returns
    /// the bytes that were freed. The calls stay known, so none is applied again.
    #[cold]
    fn shed(&mut self, kept_bytes: usize) -> usize {
        let before = self.bytes;
        for call in self.calls.iter_mut().filter(|call| call.reply.is_ok()) {
            if self.bytes <= kept_bytes {
                break;
            }
            // Only the reply's bytes are freed. The call's own record stays, and still counts.
            self.bytes -= call.bytes - size_of::<Stored<R>>();
            call.bytes = size_of::<Stored<R>>();
            call.reply = Err(NoReply::Unavailable);
        }
        before - self.bytes
    }

    /// Appends the client and its calls to a snapshot. `buffer` is scratch space for the replies.
    fn encode(&self, into: &mut Vec<u8>, buffer: &mut EncodeBuffer)
    where
        R: disruptor_journal::Encode,
    {
        let call_count = self.calls.len() as u64;
        let head = [self.first, self.next, self.last.sequence.cast_unsigned(), self.last.time, call_count];
        into.extend(head.into_iter().flat_map(u64::to_le_bytes));
        for call in &self.calls {
            call.encode(into, buffer);
        }
    }

    /// Reads what `encode` wrote. Returns `None` if the bytes end too early.
    fn decode(fields: &mut Fields<'_>, decode_reply: &impl Fn(&[u8]) -> Result<R, BoxError>) -> Option<Self> {
        let first = fields.u64()?;
        let next = fields.u64()?;
        let last = Stamp { sequence: fields.i64()?, time: fields.u64()? };
        let call_count = fields.u64()?;
        let mut client = Self::new(first, next, last);
        for _ in 0..call_count {
            client.push(Stored::decode(fields, decode_reply)?);
        }
        Some(client)
    }
}

#[derive(Clone)]
struct Stored<R> {
    number: u64,
    sequence: Sequence,
    /// An estimate of the memory that this takes.
    bytes: usize,
    reply: Result<R, NoReply>,
}

impl<R> Stored<R> {
    /// Appends the call to a snapshot. `buffer` is scratch space for the reply.
    fn encode(&self, into: &mut Vec<u8>, buffer: &mut EncodeBuffer)
    where
        R: disruptor_journal::Encode,
    {
        // This makes `encode_reply` fail unless the bytes decode to the same reply.
        let must_read_back = true;
        let (kind, bytes) = match &self.reply {
            Ok(reply) => match encode_reply(buffer, reply, must_read_back) {
                Ok(bytes) => (REPLIED, bytes),
                // Store the call without its reply. The call stays known, so it isn't applied again.
                Err(_) => (UNAVAILABLE, &[][..]),
            },
            Err(NoReply::Skipped) => (SKIPPED, &[][..]),
            Err(NoReply::Unavailable) => (UNAVAILABLE, &[][..]),
        };
        into.extend(self.number.to_le_bytes());
        into.extend(self.sequence.to_le_bytes());
        into.extend(kind.to_le_bytes());
        put_bytes(into, bytes);
    }

    /// Reads what `encode` wrote. Returns `None` if the bytes end too early.
    fn decode(fields: &mut Fields<'_>, decode_reply: &impl Fn(&[u8]) -> Result<R, BoxError>) -> Option<Self> {
        let number = fields.u64()?;
        let sequence = fields.i64()?;
        let kind = fields.u32()?;
        let encoded = fields.bytes()?;
        let reply = match kind {
            REPLIED => match catch(|| decode_reply(encoded).ok()) {
                Ok(Some(reply)) => Ok(reply),
                // The decoder has failed or panicked, as when this build has another reply type. Only the
                // reply is lost: the call stays known, and the snapshot still loads.
                Ok(None) | Err(_) => Err(NoReply::Unavailable),
            },
            SKIPPED => Err(NoReply::Skipped),
            _ => Err(NoReply::Unavailable),
        };
        Some(Self { number, sequence, bytes: size_of::<Self>() + encoded.len(), reply })
    }
}

#[derive(Clone, Copy)]
enum NoReply {
    Skipped,
    Unavailable,
}

/// The latest call of a client that has succeeded.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct LastReply {
    /// The number that the client gave the call.
    pub number: u64,
    /// The sequence in its reply.
    pub sequence: Sequence,
}

impl LastReply {
    /// Describes a call by the client's number for it, and by the sequence in its reply.
    #[must_use]
    pub fn new(number: u64, sequence: Sequence) -> Self {
        Self { number, sequence }
    }
}

/// What a new connection needs to answer the calls that its client sends again.
pub(crate) struct Resumed<R> {
    /// Calls from this number on are new.
    pub(crate) next: u64,
    /// Calls below this number may be among those that were forgotten.
    forgotten_below: u64,
    /// No forgotten client has a call after this sequence.
    forgotten: Sequence,
    /// The sequence after the last entry that the table includes.
    end: Sequence,
    calls: VecDeque<Stored<R>>,
}

impl<R: Clone> Resumed<R> {
    /// Whether the log has certainly lost a call for which the client already has a reply, as after a restore
    /// from a backup.
    pub(crate) fn lacks(&self, call: LastReply) -> bool {
        let is_beyond_log = call.sequence >= self.end;
        if is_beyond_log {
            return true;
        }
        let is_unknown = call.number >= self.next;
        // A call that the table doesn't know is lost, unless it is so old that the table may have forgotten
        // it.
        let may_be_forgotten = call.sequence <= self.forgotten;
        is_unknown && !may_be_forgotten
    }

    /// Returns the sequence of a stored call.
    pub(crate) fn sequence_of(&self, number: u64) -> Option<Sequence> {
        let index = self.calls.binary_search_by_key(&number, |call| call.number).ok()?;
        Some(self.calls[index].sequence)
    }

    /// Returns the outcome of a call that the client has sent again, which means that `number < self.next`.
    pub(crate) fn outcome(&self, number: u64) -> Outcome<R> {
        let Ok(index) = self.calls.binary_search_by_key(&number, |call| call.number) else {
            // The call isn't stored. Below `forgotten_below`, it may have been applied and then forgotten, so
            // its outcome is unknown. Any other call never entered the log, or its reply was acknowledged.
            let reason = "this call was refused or acknowledged before, so it has no effect now".to_owned();
            return Err(if number < self.forgotten_below {
                forgotten()
            } else {
                CallError::Invalid { reason }
            });
        };
        let Stored { sequence, ref reply, .. } = self.calls[index];
        match reply {
            Ok(reply) => Ok(Answer::new(sequence, reply.clone())),
            Err(NoReply::Skipped) => Err(CallError::Skipped { sequence }),
            Err(NoReply::Unavailable) => {
                let reason = "the client's unacknowledged replies took too much memory, or a snapshot couldn't \
                              keep it";
                Err(CallError::ReplyUnavailable { sequence, reason: reason.to_owned() })
            }
        }
    }

    /// Returns the sequence of the first stored call from this number on.
    pub(crate) fn first_sequence(&self, number: u64) -> Option<Sequence> {
        self.calls.get(self.calls.partition_point(|call| call.number < number)).map(|call| call.sequence)
    }

    /// Frees the stored replies if all their calls are below this number, and otherwise keeps them all.
    pub(crate) fn acknowledge(&mut self, number: u64) {
        if self.calls.back().is_some_and(|last| last.number < number) {
            self.calls = VecDeque::new();
        }
    }
}

fn forgotten() -> CallError {
    CallError::interrupted(
        "the service has forgotten this client, and with it the replies to its earlier calls",
    )
}

impl<R> Clients<R> {
    /// Creates an empty table. The log may have calls of clients up to the sequence `forgotten`, and those
    /// clients count as forgotten.
    pub(crate) fn new(forgotten: Sequence) -> Self {
        Self { current: None, others: HashMap::new(), forgotten, stored_bytes: 0, next_expiry: 0 }
    }

    /// Stores the reply to the call at `stamp`. `reply` is `None` if the call was skipped, and `reply_bytes`
    /// is the reply's encoded size.
    ///
    /// Of the calls that a client sends together, only the first names the client in the log. For the others,
    /// `call` is `None`, and they belong to the client of the previous entry.
    #[inline(always)]
    pub(crate) fn push(
        &mut self,
        call: Option<ClientCall>,
        stamp: Stamp,
        reply: Option<R>,
        reply_bytes: usize,
    ) {
        if let Some(call) = call {
            self.make_current(call, stamp);
        }
        match &mut self.current {
            // This always matches after `make_current`. Without `call`, it matches if the previous entry was
            // a call of the current client.
            Some((_, client)) if client.has_called_just_before(stamp.sequence) => {
                self.stored_bytes += client.push_next(stamp, reply.ok_or(NoReply::Skipped), reply_bytes);
                if client.bytes > MAX_CLIENT_BYTES {
                    // Drop the oldest replies down to 3/4 of the limit, which leaves room for the next calls.
                    self.stored_bytes -= client.shed(MAX_CLIENT_BYTES / 4 * 3);
                }
            }
            // The call's client is unknown: the service has started in the middle of that client's calls,
            // from a snapshot that lacked the client. The reply can't be stored, so the call counts as
            // forgotten.
            _ => self.forgotten = stamp.sequence,
        }
    }

    /// Makes the client of `call` the current one, so that `push` can store the call's reply. Also drops the
    /// replies that the client has acknowledged, and forgets other clients if that is due.
    #[inline(never)]
    fn make_current(&mut self, call: ClientCall, stamp: Stamp) {
        let known = self.take_client(call.client);
        // If another client is the current one, it joins the others.
        self.others.extend(self.current.take());

        // A placeholder for a new client's last call. `push` then stores the real stamp.
        let no_call = Stamp::new(-1, 0);
        let mut client = known.unwrap_or(Client::new(call.number, call.number, no_call));
        self.stored_bytes -= client.acknowledge(call.acknowledged);
        // `push` stores the call under the number `next`. The call's number may be higher than expected,
        // because a refused call never enters the log.
        client.next = call.number;
        // Pretend that the previous entry was this client's too, because `push` stores a reply only then.
        client.last.sequence = stamp.sequence - 1;
        self.current = Some((call.client, client));

        if stamp.time >= self.next_expiry || self.is_full() {
            self.forget(stamp.time);
        }
    }

    /// Takes a client out of `current` or `others`. Its bytes still count in `stored_bytes`.
    #[inline]
    fn take_client(&mut self, id: u128) -> Option<Client<R>> {
        match self.current.take_if(|(current_id, _)| *current_id == id) {
            Some((_, client)) => Some(client),
            None => self.others.remove(&id),
        }
    }

    #[inline]
    fn is_full(&self) -> bool {
        self.others.len() >= MAX_CLIENTS || self.stored_bytes > MAX_STORED_BYTES
    }

    /// Whether the table is over 90% full.
    fn is_nearly_full(&self) -> bool {
        self.others.len() > MAX_CLIENTS / 10 * 9 || self.stored_bytes > MAX_STORED_BYTES / 10 * 9
    }

    /// Forgets the expired clients, and then more clients until the table is no longer nearly full. Those
    /// that have been silent for the longest go first. The current client always stays.
    #[cold]
    pub(crate) fn forget(&mut self, now: u64) {
        // First drop the oldest replies of large clients, so that small clients aren't forgotten to make room
        // for those replies.
        if self.stored_bytes > MAX_STORED_BYTES {
            self.shed_to_small_shares();
        }
        for (last_call, id) in self.others_by_last_call() {
            let has_expired = now.saturating_sub(last_call.time) >= CLIENT_TIMEOUT_NANOS;
            // Go down to 90% of the limits, so that the costly sort of the clients isn't needed again soon.
            if !has_expired && !self.is_nearly_full() {
                break;
            }
            self.stored_bytes -= self.others.remove(&id).map_or(0, |client| client.bytes);
            self.forgotten = self.forgotten.max(last_call.sequence);
        }
        // Look for expired clients again after a tenth of the timeout, and not at every call.
        self.next_expiry = now.saturating_add(CLIENT_TIMEOUT_NANOS / 10);
    }

    /// Drops the oldest replies of each client in `others` that has more than `SMALL_SHARE_BYTES`.
    fn shed_to_small_shares(&mut self) {
        for client in self.others.values_mut() {
            self.stored_bytes -= client.shed(SMALL_SHARE_BYTES);
        }
    }

    /// Returns the last call and the id of each client in `others`, with the oldest call first.
    fn others_by_last_call(&self) -> Vec<(Stamp, u128)> {
        let mut clients: Vec<_> = self.others.iter().map(|(id, client)| (client.last, *id)).collect();
        clients.sort_unstable();
        clients
    }

    /// Returns what a new connection needs to answer the calls that the client `id` sends again. Fails if the
    /// table doesn't know the client, but may have forgotten some of its unanswered calls.
    ///
    /// If the client's unanswered calls are in the log, they are all after the sequence `since`. `None` means
    /// that it has no unanswered calls. The table includes the entries below the sequence `end`.
    pub(crate) fn resume(
        &self,
        id: u128,
        since: Option<Sequence>,
        end: Sequence,
    ) -> Result<Resumed<R>, CallError>
    where
        R: Clone,
    {
        // The table doesn't know whom it has forgotten, so any forgotten call after `since` may be one of
        // this client's unanswered calls.
        let may_be_forgotten = since.is_some_and(|since| self.may_have_forgotten_call_after(since, end));
        let as_new_client =
            Resumed { next: 0, forgotten_below: 0, forgotten: self.forgotten, end, calls: VecDeque::new() };
        let Some(client) = self.client(id) else {
            return if may_be_forgotten { Err(forgotten()) } else { Ok(as_new_client) };
        };
        // Even a known client may have been forgotten once, and have become known again by a later call. The
        // table then lacks its calls before the number `first`.
        let forgotten_below = if may_be_forgotten { client.first } else { 0 };
        Ok(Resumed { next: client.next, forgotten_below, calls: client.calls.clone(), ..as_new_client })
    }

    /// Whether any forgotten client may have a call after the sequence `since`, in a log that ends at `end`.
    fn may_have_forgotten_call_after(&self, since: Sequence, end: Sequence) -> bool {
        if since < end {
            return self.forgotten > since;
        }
        // `since` is beyond the end of the log, so the client got it before a restore replaced the log. It
        // can't be compared with this log's sequences, so any forgotten call counts. `forgotten` is -1 until
        // there is one.
        self.forgotten > -1
    }

    fn client(&self, id: u128) -> Option<&Client<R>> {
        match &self.current {
            Some((current_id, client)) if *current_id == id => Some(client),
            _ => self.others.get(&id),
        }
    }

    /// Encodes the table for a snapshot. A reply that wouldn't read back the same is stored as unavailable.
    pub(crate) fn encode(&self) -> Vec<u8>
    where
        R: disruptor_journal::Encode,
    {
        let mut into = self.forgotten.to_le_bytes().to_vec();
        let mut buffer = EncodeBuffer::new();
        let current = self.current.as_ref().map(|(id, client)| (id, client));
        // The current client comes last, which is how `decode` recognises it.
        for (id, client) in self.others.iter().chain(current) {
            into.extend(id.to_le_bytes());
            client.encode(&mut into, &mut buffer);
        }
        into
    }

    /// Reverses [`encode`](Self::encode). A reply that this build can't decode becomes unavailable.
    pub(crate) fn decode(bytes: &[u8], decode_reply: impl Fn(&[u8]) -> Result<R, BoxError>) -> Option<Self> {
        let mut fields = Fields(bytes);
        let forgotten = fields.i64()?;
        let mut clients = Self::new(forgotten);
        while !fields.0.is_empty() {
            let id = fields.u128()?;
            let client = Client::<R>::decode(&mut fields, &decode_reply)?;
            clients.stored_bytes += client.bytes;
            // The last client stays the current one.
            let previous = clients.current.replace((id, client));
            clients.others.extend(previous);
        }
        Some(clients)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(client: u128, number: u64, acknowledged: u64) -> Option<ClientCall> {
        Some(ClientCall { client, number, acknowledged })
    }

    fn decode(bytes: &[u8]) -> Result<u64, BoxError> {
        Ok(u64::from_le_bytes(bytes.try_into()?))
    }

    #[test]
    fn replies_survive_a_snapshot_until_they_are_acknowledged() {
        let mut clients = Clients::new(-1);
        clients.push(call(1, 0, 0), Stamp::new(0, 0), Some(10u64), 8);
        clients.push(None, Stamp::new(1, 0), Some(11), 8);
        clients.push(call(2, 0, 0), Stamp::new(2, 0), Some(20), 8);
        clients.push(call(1, 3, 1), Stamp::new(3, 0), None, 0);
        let bytes = clients.encode();
        let mut clients = Clients::decode(&bytes, decode).expect("it decodes");
        clients.push(None, Stamp::new(4, 0), Some(14), 8);
        let resumed = clients.resume(1, Some(-1), 5).expect("it is known");
        let [acknowledged, kept, refused, skipped, continued] = [0, 1, 2, 3, 4].map(|it| resumed.outcome(it));
        assert_eq!((resumed.next, kept, continued), (5, Ok(Answer::new(1, 11)), Ok(Answer::new(4, 14))));
        assert!(matches!(refused, Err(CallError::Invalid { .. })) && acknowledged == refused);
        assert_eq!(skipped, Err(CallError::Skipped { sequence: 3 }));

        let changed = Clients::<u64>::decode(&bytes, |_| Err("another type".into())).expect("it decodes");
        let outcome = changed.resume(2, Some(-1), 5).expect("it is known").outcome(0);
        assert!(matches!(outcome, Err(CallError::ReplyUnavailable { sequence: 2, .. })));
    }

    #[test]
    fn a_forgotten_client_never_has_a_call_applied_twice() {
        let mut clients = Clients::new(-1);
        clients.push(call(1, 0, 0), Stamp::new(5, 0), Some(10u64), 8);
        clients.push(call(2, 0, 0), Stamp::new(6, CLIENT_TIMEOUT_NANOS), Some(20), 8);
        let next = |clients: &Clients<u64>, since| clients.resume(1, since, 7).map(|it| it.next);
        assert_eq!(
            [4, 5, 99].map(|since| next(&clients, Some(since))),
            [Err(forgotten()), Ok(0), Err(forgotten())]
        );
        assert_eq!(next(&clients, None), Ok(0));
        // Its connection was still open, so it returns with a later call.
        clients.push(call(1, 1, 0), Stamp::new(7, CLIENT_TIMEOUT_NANOS), Some(11), 8);
        let resumed = clients.resume(1, Some(4), 8).expect("it is known");
        assert_eq!([0, 1].map(|it| resumed.outcome(it)), [Err(forgotten()), Ok(Answer::new(7, 11))]);
    }

    #[test]
    fn a_lost_call_is_noticed_and_a_forgotten_one_is_not_taken_for_lost() {
        let mut clients = Clients::new(-1);
        clients.push(call(1, 0, 0), Stamp::new(5, 0), Some(10u64), 8);
        clients.push(call(2, 0, 0), Stamp::new(6, CLIENT_TIMEOUT_NANOS), Some(20), 8);
        let lacks = |id, number, sequence| {
            clients.resume(id, None, 10).expect("it has sent nothing").lacks(LastReply { number, sequence })
        };
        assert!(!lacks(1, 0, 5), "the client is forgotten");
        assert!(!lacks(2, 0, 6));
        assert!(lacks(2, 1, 7), "the client's calls end earlier");
        assert!(lacks(3, 0, 7), "the client is unknown");
        assert!(lacks(2, 0, 10), "the log ends earlier");
    }

    #[test]
    fn the_oldest_clients_are_forgotten_when_their_replies_take_too_much_memory() {
        let mut clients = Clients::new(-1);
        for id in 0..1_000 {
            clients.push(call(id, 0, 0), Stamp::new(id as Sequence, 0), Some(0u64), 100 << 10);
            assert!(clients.stored_bytes < MAX_STORED_BYTES + (1 << 20));
        }
        assert!(clients.resume(0, Some(-1), 1_000).is_err() && clients.resume(600, Some(-1), 1_000).is_ok());
    }

    #[test]
    fn clients_with_large_replies_lose_only_their_own() {
        let mut clients = Clients::new(-1);
        clients.push(call(0, 0, 0), Stamp::new(0, 0), Some(7u64), 8);
        for sequence in 1..=1_000 {
            let id = (sequence - 1) / 100 + 1;
            let number = (sequence - 1) % 100;
            clients.push(
                call(id.into(), number, 0),
                Stamp::new(sequence as Sequence, 0),
                Some(number),
                1 << 20,
            );
            assert!(clients.stored_bytes <= MAX_STORED_BYTES + MAX_CLIENT_BYTES);
        }
        let outcome = |id, number| clients.resume(id, Some(-1), 1_001).expect("it is known").outcome(number);
        assert_eq!((outcome(0, 0), outcome(10, 99)), (Ok(Answer::new(0, 7)), Ok(Answer::new(1_000, 99))));
        assert!(matches!(outcome(10, 0), Err(CallError::ReplyUnavailable { sequence: 901, .. })));
    }
}
