//! A node of the floor. Its only thread reads what has arrived on all connections, syncs that as one batch,
//! and replies. A follower is such a node too: the leader is its only client, and takes replies as
//! confirmations.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};

use super::log::Log;
use super::{CALL_BYTES, REPLY_BYTES, connect};
use crate::Outcome;

/// The key of the listener's events. A connection's key is its index.
const LISTENER: u64 = u64::MAX;

/// More than any load has in flight on one connection.
const READ_BYTES: usize = 256 << 10;

/// More than any load has connections.
const MAX_EVENTS: usize = 128;

struct Connection {
    socket: TcpStream,
    /// The start of a call whose rest hasn't arrived.
    partial: Vec<u8>,
    replies: Vec<u8>,
}

#[derive(Default)]
struct Node {
    /// The followers come first.
    connections: Vec<Connection>,
    /// How much each follower has replied.
    confirmed_bytes: Vec<usize>,
    /// The calls that aren't in the log yet.
    batch: Vec<u8>,
    /// The connection and the amount of each call without a reply, in the order of the log.
    unanswered: VecDeque<(usize, u8)>,
    synced_calls: usize,
    answered_calls: usize,
    balance: i128,
}

/// Runs a node until its process is killed.
pub(crate) fn serve(log: &Path, address: &str, followers: &[String]) -> Outcome<()> {
    let mut log = Log::create(log)?;
    let poller = epoll::create(CreateFlags::empty())?;
    let mut node = Node { confirmed_bytes: vec![0; followers.len()], ..Node::default() };
    let add = |node: &mut Node, socket: TcpStream| -> io::Result<()> {
        socket.set_nodelay(true)?;
        epoll::add(&poller, &socket, EventData::new_u64(node.connections.len() as u64), EventFlags::IN)?;
        node.connections.push(Connection { socket, partial: Vec::new(), replies: Vec::new() });
        Ok(())
    };
    for follower in followers {
        add(&mut node, connect(follower)?)?;
    }
    let listener = TcpListener::bind(address)?;
    epoll::add(&poller, &listener, EventData::new_u64(LISTENER), EventFlags::IN)?;
    let mut events = Vec::with_capacity(MAX_EVENTS);
    let mut buffer = vec![0; READ_BYTES];
    loop {
        epoll::wait(&poller, spare_capacity(&mut events), None)?;
        for key in events.drain(..).map(|event| event.data.u64()) {
            if key == LISTENER {
                add(&mut node, listener.accept()?.0)?;
                continue;
            }
            let mut socket = &node.connections[key as usize].socket;
            match socket.read(&mut buffer)? {
                0 => epoll::delete(&poller, socket)?,
                bytes => node.receive(key as usize, &buffer[..bytes]),
            }
        }
        // Calls that a follower has just confirmed needn't wait for the next sync.
        node.answer()?;
        if !node.batch.is_empty() {
            node.store(&mut log)?;
            node.answer()?;
        }
    }
}

impl Node {
    fn receive(&mut self, from: usize, bytes: &[u8]) {
        if let Some(confirmed) = self.confirmed_bytes.get_mut(from) {
            *confirmed += bytes.len();
            return;
        }
        let partial = &mut self.connections[from].partial;
        let start = self.batch.len();
        self.batch.append(partial);
        self.batch.extend_from_slice(bytes);
        partial.extend(self.batch.drain(self.batch.len() - self.batch.len() % CALL_BYTES..));
        self.unanswered.extend(self.batch[start..].iter().step_by(CALL_BYTES).map(|amount| (from, *amount)));
    }

    /// Sends the batch to the followers first, so that all disks work at the same time.
    fn store(&mut self, log: &mut Log) -> io::Result<()> {
        for follower in &mut self.connections[..self.confirmed_bytes.len()] {
            follower.socket.write_all(&self.batch)?;
        }
        log.append(&self.batch)?;
        self.synced_calls += self.batch.len() / CALL_BYTES;
        self.batch.clear();
        Ok(())
    }

    /// Applies and answers the calls that this node has synced, and one of its followers if it has any.
    fn answer(&mut self) -> io::Result<()> {
        let confirmed = self.confirmed_bytes.iter().max().map_or(usize::MAX, |bytes| bytes / REPLY_BYTES);
        let committed = self.synced_calls.min(confirmed);
        for (to, amount) in self.unanswered.drain(..committed - self.answered_calls) {
            self.balance += i128::from(amount);
            self.connections[to].replies.extend_from_slice(&self.balance.to_le_bytes());
        }
        self.answered_calls = committed;
        for Connection { socket, replies, .. } in &mut self.connections {
            // This makes no system call if there are no replies.
            socket.write_all(replies)?;
            replies.clear();
        }
        Ok(())
    }
}
