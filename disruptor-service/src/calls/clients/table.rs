//! The replies that clients haven't acknowledged. `docs/reference/formats.md` specifies how a snapshot stores
//! them.
//!
//! The table forgets a client that has long been silent, or to make room. Replicas may forget different
//! clients. That is safe, because each replica knows the last sequence that it may have forgotten, and
//! reports an unknown outcome instead of applying a call again.

use std::collections::{HashMap, VecDeque};

use disruptor_engine::fields::{Fields, put_bytes};
use disruptor_journal::{BoxError, EncodeBuffer, Sequence};

use crate::base::error::CallError;
use crate::base::stamp::Stamp;
use crate::base::sync::catch_panic;
use crate::calls::pending::{Answer, Outcome};
use crate::stored::codec::encode_and_check_reply;
use crate::stored::entry::ClientCall;

/// A client is forgotten this long after its last call, by the log's time.
const CLIENT_TIMEOUT_NANOS: u64 = 600 * 1_000_000_000;

/// Above these limits, the clients that have been silent for the longest are forgotten early.
const MAX_CLIENTS: usize = 100_000;
pub(crate) const MAX_STORED_BYTES: usize = 64 << 20;

/// Above this part of the table's limit, a client loses its own oldest replies. In a full table, it keeps
/// only the small share.
const CLIENT_SHARE_DIVISOR: usize = 4;
const SMALL_SHARE_BYTES: usize = 256 << 10;

/// The sequence before the log's first entry.
const NO_SEQUENCE: Sequence = -1;

/// The kinds of stored calls in a snapshot.
const REPLIED: u32 = 0;
const SKIPPED: u32 = 1;
const UNAVAILABLE: u32 = 2;

/// The replies to the numbered calls of each client. A client acknowledges a number when it needs no more
/// replies below that number.
#[derive(Clone)]
pub(crate) struct Clients<R> {
    /// The client of the last call, which is kept apart so that its further calls need no lookup.
    current: Option<(u128, Client<R>)>,
    others: HashMap<u128, Client<R>>,
    /// No forgotten client has a call after this sequence.
    forgotten_up_to: Sequence,
    stored_bytes: usize,
    /// The time from which a client may have expired.
    next_expiry: u64,
    max_bytes: usize,
    /// Whether replies or clients were dropped to make room, since the last `take_shortage`.
    has_shortage: bool,
}

#[derive(Clone)]
struct Client<R> {
    /// The number of the first call since the client became known, and the number after its last call.
    first_number: u64,
    next_number: u64,
    last_call: Stamp,
    calls: VecDeque<Stored<R>>,
    /// The sum of the calls' sizes.
    bytes: usize,
}

impl<R> Client<R> {
    fn new(first_number: u64, last_call: Stamp) -> Self {
        Self { first_number, next_number: first_number, last_call, calls: VecDeque::new(), bytes: 0 }
    }

    #[inline]
    fn push(&mut self, call: Stored<R>) {
        self.bytes += call.bytes;
        self.calls.push_back(call);
    }

    /// Stores the reply to the client's next call, and returns the bytes that this takes.
    #[inline(always)]
    fn push_next(&mut self, stamp: Stamp, reply: Result<R, NoReply>, reply_bytes: usize) -> usize {
        let bytes = size_of::<Stored<R>>() + reply_bytes;
        self.push(Stored { number: self.next_number, sequence: stamp.sequence, bytes, reply });
        self.next_number = self.next_number.saturating_add(1);
        self.last_call = stamp;
        bytes
    }

    /// Drops the stored calls whose numbers are below `below`, and returns the bytes that were freed.
    #[inline]
    fn acknowledge(&mut self, below: u64) -> usize {
        let calls_before = self.calls.len();
        let count = self.calls.partition_point(|call| call.number < below);
        let freed_bytes: usize = self.calls.drain(..count).map(|call| call.bytes).sum();
        self.bytes -= freed_bytes;
        // Shrink the queue if a past burst of calls has left it far too large. The limit depends on the
        // length before the drain, because the drain may empty the queue even of a busy client.
        let max_kept_capacity = 64 + 8 * calls_before;
        if self.calls.capacity() > max_kept_capacity {
            self.calls.shrink_to_fit();
        }
        freed_bytes
    }

    /// Drops the oldest replies until the client takes at most `kept_bytes`, or has no reply left. Returns
    /// the bytes that were freed. The calls stay known, so none is applied again.
    #[cold]
    fn drop_oldest_replies(&mut self, kept_bytes: usize) -> usize {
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

    /// `buffer` is scratch space for the replies.
    fn encode(&self, into: &mut Vec<u8>, buffer: &mut EncodeBuffer)
    where
        R: disruptor_journal::Encode,
    {
        let call_count = self.calls.len() as u64;
        let Stamp { sequence, time } = self.last_call;
        let head = [self.first_number, self.next_number, sequence.cast_unsigned(), time, call_count];
        into.extend(head.into_iter().flat_map(u64::to_le_bytes));
        for call in &self.calls {
            call.encode(into, buffer);
        }
    }

    fn decode(fields: &mut Fields<'_>, decode_reply: &impl Fn(&[u8]) -> Result<R, BoxError>) -> Option<Self> {
        let first_number = fields.u64()?;
        let next_number = fields.u64()?;
        let last_call = Stamp { sequence: fields.i64()?, time: fields.u64()? };
        let call_count = fields.u64()?;
        let mut client = Self { next_number, ..Self::new(first_number, last_call) };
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
    /// `buffer` is scratch space for the reply.
    fn encode(&self, into: &mut Vec<u8>, buffer: &mut EncodeBuffer)
    where
        R: disruptor_journal::Encode,
    {
        let (kind, bytes) = match &self.reply {
            Ok(reply) => match encode_and_check_reply(buffer, reply) {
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

    fn decode(fields: &mut Fields<'_>, decode_reply: &impl Fn(&[u8]) -> Result<R, BoxError>) -> Option<Self> {
        let number = fields.u64()?;
        let sequence = fields.i64()?;
        let kind = fields.u32()?;
        let encoded = fields.bytes()?;
        let reply = match kind {
            REPLIED => match catch_panic(|| decode_reply(encoded).ok()) {
                Ok(Some(reply)) => Ok(reply),
                // The decoder has failed or panicked, as when this build has another reply type. Only the
                // reply is lost: the call stays known, and the snapshot still loads.
                _ => Err(NoReply::Unavailable),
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
    pub(crate) first_new_number: u64,
    /// Calls below this number may be among those that were forgotten.
    forgotten_below_number: u64,
    /// No forgotten client has a call after this sequence.
    forgotten_up_to: Sequence,
    /// The sequence after the last entry that the table includes.
    log_end: Sequence,
    calls: VecDeque<Stored<R>>,
}

impl<R: Clone> Resumed<R> {
    /// Whether the log has certainly lost `call`, although the client has received its reply. That can happen
    /// when the log is restored from a backup.
    pub(crate) fn lacks(&self, call: LastReply) -> bool {
        if call.sequence >= self.log_end {
            return true;
        }
        let is_unknown = call.number >= self.first_new_number;
        // A call can also be unknown because the service has forgotten its client. That is possible only for
        // calls up to the sequence `forgotten_up_to`.
        let may_be_forgotten = call.sequence <= self.forgotten_up_to;
        is_unknown && !may_be_forgotten
    }

    pub(crate) fn sequence_of(&self, number: u64) -> Option<Sequence> {
        let index = self.calls.binary_search_by_key(&number, |call| call.number).ok()?;
        Some(self.calls[index].sequence)
    }

    /// Returns the outcome of a call that the client has sent again. `number` must be below
    /// `self.first_new_number`.
    pub(crate) fn outcome(&self, number: u64) -> Outcome<R> {
        let Ok(index) = self.calls.binary_search_by_key(&number, |call| call.number) else {
            if number < self.forgotten_below_number {
                // The call may have been applied and then forgotten, so its outcome is unknown.
                return Err(forgotten());
            }
            let reason = "this call was refused or acknowledged before, so it has no effect now".to_owned();
            return Err(CallError::Invalid { reason });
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
    pub(crate) fn first_sequence_from(&self, number: u64) -> Option<Sequence> {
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
    /// Creates an empty table. Any client with a logged call up to the sequence `forgotten_up_to` counts as
    /// forgotten.
    pub(crate) fn new(forgotten_up_to: Sequence) -> Self {
        Self {
            current: None,
            others: HashMap::new(),
            forgotten_up_to,
            stored_bytes: 0,
            next_expiry: 0,
            max_bytes: MAX_STORED_BYTES,
            has_shortage: false,
        }
    }

    /// Returns the memory that the table takes.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.stored_bytes + self.others.len() * size_of::<(u128, Client<R>)>()
    }

    /// Sets the limit for `bytes`, and forgets the clients that exceed it. Expiry alone mustn't do that here:
    /// after an outage, an overdue timer would come before the clients have had time to return.
    #[inline]
    pub(crate) fn set_limit(&mut self, max_bytes: usize, now: u64) {
        self.max_bytes = max_bytes;
        if self.is_full() {
            self.forget_silent_clients(now);
        }
    }

    #[inline]
    pub(crate) fn take_shortage(&mut self) -> bool {
        std::mem::take(&mut self.has_shortage)
    }

    /// Stores the reply to a client's call.
    ///
    /// - `client_info` names the client. If a client sends several calls together, only the first has it.
    /// - `stamp` is the call's sequence and time.
    /// - `reply` is `None` if the call was skipped, and `reply_bytes` is the reply's encoded size.
    #[inline(always)]
    pub(crate) fn push(
        &mut self,
        client_info: Option<ClientCall>,
        stamp: Stamp,
        reply: Option<R>,
        reply_bytes: usize,
    ) {
        let names_client = client_info.is_some();
        if let Some(client_info) = client_info {
            self.make_current(client_info, stamp);
        }
        match &mut self.current {
            // A call without `client_info` belongs to the same client as the log entry before it.
            Some((_, client)) if names_client || client.last_call.sequence == stamp.sequence - 1 => {
                let reply = reply.ok_or(NoReply::Skipped);
                self.stored_bytes += client.push_next(stamp, reply, reply_bytes);
                let max_client_bytes = (self.max_bytes / CLIENT_SHARE_DIVISOR).max(SMALL_SHARE_BYTES);
                if client.bytes > max_client_bytes {
                    // Go down to 3/4 of the limit, which leaves room for the next calls.
                    let freed_bytes = client.drop_oldest_replies(max_client_bytes / 4 * 3);
                    self.has_shortage = true;
                    self.stored_bytes -= freed_bytes;
                }
            }
            // The service has started from a snapshot that lacked this call's client, and the entry that
            // names the client precedes that snapshot. So the reply can't be stored, and the call counts as
            // forgotten.
            _ => self.forgotten_up_to = stamp.sequence,
        }
    }

    /// Moves the client of `call` to `self.current`, ready to store the call's reply. Also drops the replies
    /// that the client has acknowledged. Forgets silent clients if a check is due or the table is full.
    #[inline(never)]
    fn make_current(&mut self, call: ClientCall, stamp: Stamp) {
        // The client's bytes still count in `stored_bytes`.
        let existing = match self.current.take_if(|(current_id, _)| *current_id == call.client) {
            Some((_, client)) => Some(client),
            None => self.others.remove(&call.client),
        };
        if let Some((previous_id, previous)) = self.current.take() {
            self.others.insert(previous_id, previous);
        }

        let mut client = existing.unwrap_or(Client::new(call.number, stamp));
        self.stored_bytes -= client.acknowledge(call.acknowledged);
        // This may skip numbers, because a refused call uses up a number but never enters the log.
        client.next_number = call.number;
        self.current = Some((call.client, client));

        if stamp.time >= self.next_expiry || self.is_full() {
            self.forget_silent_clients(stamp.time);
        }
    }

    #[inline]
    fn is_full(&self) -> bool {
        self.others.len() >= MAX_CLIENTS || self.bytes() > self.max_bytes
    }

    fn is_nearly_full(&self) -> bool {
        self.others.len() > MAX_CLIENTS / 10 * 9 || self.bytes() > self.max_bytes / 10 * 9
    }

    /// Forgets the clients that have been silent for `CLIENT_TIMEOUT_NANOS`. Then forgets further clients,
    /// the longest silent first, as long as the table is nearly full. The current client always stays.
    #[cold]
    pub(crate) fn forget_silent_clients(&mut self, now: u64) {
        // Trim the large clients first. Otherwise small clients would be forgotten to make room for them.
        self.has_shortage |= self.is_full();
        if self.bytes() > self.max_bytes {
            for client in self.others.values_mut() {
                self.stored_bytes -= client.drop_oldest_replies(SMALL_SHARE_BYTES);
            }
        }
        let mut clients: Vec<_> = self.others.iter().map(|(id, client)| (client.last_call, *id)).collect();
        clients.sort_unstable();
        for (last_call, id) in clients {
            let has_expired = now.saturating_sub(last_call.time) >= CLIENT_TIMEOUT_NANOS;
            // Continue until there is spare room. Otherwise the table would soon be full again, and the
            // costly sort above would be repeated.
            let must_forget = has_expired || self.is_nearly_full();
            if !must_forget {
                break;
            }
            if let Some(client) = self.others.remove(&id) {
                self.stored_bytes -= client.bytes;
            }
            self.forgotten_up_to = self.forgotten_up_to.max(last_call.sequence);
        }
        self.others.shrink_to(2 * self.others.len());
        // Look for expired clients again after a tenth of the timeout, and not at every call.
        self.next_expiry = now.saturating_add(CLIENT_TIMEOUT_NANOS / 10);
    }

    /// Returns what a new connection needs to answer the calls that the client `id` sends again.
    ///
    /// - `since` is a sequence that the client saw before it sent its unanswered calls. It is `None` if the
    ///   client has no unanswered calls.
    /// - `log_end` is the sequence after the last log entry that the table includes.
    ///
    /// Fails if the client is unknown, and the table may have forgotten some of its unanswered calls.
    pub(crate) fn resume(
        &self,
        id: u128,
        since: Option<Sequence>,
        log_end: Sequence,
    ) -> Result<Resumed<R>, CallError>
    where
        R: Clone,
    {
        // The table doesn't record which clients it has forgotten. So any forgotten call after `since` may be
        // one of this client's unanswered calls.
        let may_be_forgotten = since.is_some_and(|since| self.may_have_forgotten_call_after(since, log_end));
        let as_new_client = Resumed {
            first_new_number: 0,
            forgotten_below_number: 0,
            forgotten_up_to: self.forgotten_up_to,
            log_end,
            calls: VecDeque::new(),
        };
        let Some(client) = self.client(id) else {
            return if may_be_forgotten { Err(forgotten()) } else { Ok(as_new_client) };
        };
        // The table may have forgotten the client, and then added it again at a later call. That call has the
        // number `client.first_number`, and the calls before it are missing.
        let forgotten_below_number = if may_be_forgotten { client.first_number } else { 0 };
        let calls = client.calls.clone();
        Ok(Resumed { first_new_number: client.next_number, forgotten_below_number, calls, ..as_new_client })
    }

    /// Whether the table may have forgotten a call whose sequence is above `since`. A reconnecting client has
    /// seen the sequence `since`, and the table reflects the log's entries below `log_end`.
    fn may_have_forgotten_call_after(&self, since: Sequence, log_end: Sequence) -> bool {
        if since < log_end {
            return self.forgotten_up_to > since;
        }
        // The log doesn't reach `since`, so it was restored from a backup after the client saw `since`. The
        // sequences of the two logs can't be compared, so return true if any call was ever forgotten.
        self.forgotten_up_to > NO_SEQUENCE
    }

    fn client(&self, id: u128) -> Option<&Client<R>> {
        match &self.current {
            Some((current_id, client)) if *current_id == id => Some(client),
            _ => self.others.get(&id),
        }
    }

    /// Encodes the table for a snapshot. If a reply wouldn't decode to the same value, its call is stored
    /// without the reply.
    pub(crate) fn encode(&self) -> Vec<u8>
    where
        R: disruptor_journal::Encode,
    {
        let mut into = self.forgotten_up_to.to_le_bytes().to_vec();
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
        let mut clients = Self::new(fields.i64()?);
        while !fields.0.is_empty() {
            let id = fields.u128()?;
            let client = Client::<R>::decode(&mut fields, &decode_reply)?;
            clients.stored_bytes += client.bytes;
            // `encode` writes the current client last, so the last client must end up in `current`.
            if let Some((previous_id, previous_client)) = clients.current.replace((id, client)) {
                clients.others.insert(previous_id, previous_client);
            }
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
        assert_eq!(resumed.first_new_number, 5);
        assert_eq!((kept, continued), (Ok(Answer::new(1, 11)), Ok(Answer::new(4, 14))));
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
        let next = |clients: &Clients<u64>, since| clients.resume(1, since, 7).map(|it| it.first_new_number);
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
            assert!(clients.stored_bytes <= MAX_STORED_BYTES + MAX_STORED_BYTES / CLIENT_SHARE_DIVISOR);
        }
        let outcome = |id, number| clients.resume(id, Some(-1), 1_001).expect("it is known").outcome(number);
        assert_eq!((outcome(0, 0), outcome(10, 99)), (Ok(Answer::new(0, 7)), Ok(Answer::new(1_000, 99))));
        assert!(matches!(outcome(10, 0), Err(CallError::ReplyUnavailable { sequence: 901, .. })));
    }
}
