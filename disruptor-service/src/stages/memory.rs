//! Keeps the collector's tables within the memory budget.
//!
//! Replicas may have different budgets, so nothing here changes a result. A dropped reply only makes its retry
//! fail, and the leader alone closes sessions and refuses calls.

use disruptor_engine::memory::{Account, Use};

use crate::base::allowance::Allowance;
use crate::calls::clients::{self, Clients};
use crate::channels::{self, ChannelPorts};
use crate::sessions::{self, Sessions};
use crate::stored::replies::Replies;

const MAX_REPLIES_BYTES: usize = 256 << 20;

pub(crate) struct Memory {
    replies: Allowance,
    clients: Allowance,
    sessions: Allowance,
    channels: Allowance,
}

impl Memory {
    pub(crate) fn new(account: &Account) -> Self {
        let allowance = |ceiling| Allowance::new(account, Use::Replies, ceiling);
        Self {
            replies: allowance(MAX_REPLIES_BYTES),
            clients: allowance(clients::MAX_STORED_BYTES),
            sessions: allowance(sessions::MAX_TOTAL_BYTES),
            channels: allowance(usize::MAX),
        }
    }

    #[inline]
    pub(super) fn limit_replies(&mut self, replies: &mut Replies) {
        let limit = self.replies.count(replies.bytes());
        if replies.bytes() > limit {
            replies.shrink_to(limit);
            self.replies.count(replies.bytes());
            self.replies.note_shortage();
        }
    }

    #[inline]
    pub(super) fn limit_clients<R>(&mut self, clients: &mut Clients<R>, now: u64) {
        clients.set_limit(self.clients.count(clients.bytes()), now);
        if clients.take_shortage() {
            self.clients.count(clients.bytes());
            self.clients.note_shortage();
        }
    }

    pub(super) fn limit_sessions(&mut self, sessions: &mut Sessions) {
        let limit = self.sessions.count(sessions.bytes());
        sessions.set_limit(limit);
        if sessions.bytes() > limit {
            self.sessions.note_shortage();
        }
    }

    pub(super) fn limit_channels(&mut self, ports: &ChannelPorts) {
        let (bytes, count) = ports.backlog();
        let limit = self.channels.count(bytes);
        ports.set_limit((limit / count.max(1)).min(channels::MAX_BACKLOG_BYTES));
    }
}
