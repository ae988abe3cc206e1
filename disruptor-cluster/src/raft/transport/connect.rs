//! Dials and accepts the connections of a node.
//!
//! Each node dials every address that it knows: those in its settings, those of the nodes that dial it, and
//! those that its peers know. So a new node, or one with a new address, only has to reach one peer.
//!
//! A node sends requests on the connections that it has dialled, and answers requests on those that it has
//! accepted. Each connection begins with a `Greeting` from both sides.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use disruptor_engine::lock;
use disruptor_engine::supervise::Backoff;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::endpoint::Endpoint;
use super::greeting::{Greeting, read_greeting, write_greeting};
use super::link::{Link, PING, not_connected};
use super::peers::{Address, Peer};
use crate::raft::formats::types::Member;
use crate::raft::world::{Opening, Socket};

/// The limits for connections whose peer isn't authenticated yet.
const MAX_OPENING: usize = 256;
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection for bulk data decides no election, so it may be silent for longer.
const BULK_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an address is dialled in vain, unless it is in the settings or belongs to a member.
const ADDRESS_LIFETIME: Duration = Duration::from_secs(60);

const DIAL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

/// A request from another node.
pub(crate) struct Incoming {
    pub(crate) caller: Arc<Member>,
    /// Takes the reply, under the same number.
    pub(crate) link: Arc<Link>,
    pub(crate) number: u64,
    pub(crate) request: Bytes,
}

impl Endpoint {
    /// Starts the tasks that keep the connections. Each request gets a task that runs `respond`.
    pub(crate) fn start<R, F>(self: &Arc<Self>, respond: R)
    where
        R: Fn(Incoming) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn(Arc::clone(self).keep_accepting(respond));
        let learned = lock(&self.learned_addresses).peers.clone();
        for address in self.settings.peers.values().chain(learned.values()) {
            self.ensure_dialling(address);
        }
        self.spawn(Arc::clone(self).keep_saving_learned_addresses());
        if self.settings.seeds.is_some() {
            self.spawn(Arc::clone(self).keep_dialling_seeds());
        }
    }

    /// Starts a task that keeps a connection to this address. Does nothing if the address has such a task
    /// already, or is this node's own.
    pub(super) fn ensure_dialling(self: &Arc<Self>, address: &str) {
        let mut addresses = lock(&self.peers.addresses);
        if address == self.address || addresses.contains_key(address) {
            return;
        }
        let state = Address::default();
        let retry = Arc::clone(&state.retry);
        addresses.insert(address.to_owned(), state);
        self.spawn(Arc::clone(self).keep_dialling(address.to_owned(), retry));
    }

    /// Dials the address, and dials it again whenever its connection ends. Gives up after `ADDRESS_LIFETIME`
    /// without a connection, unless the address is in the settings or belongs to a member of the cluster.
    /// `retry` cuts the wait between two attempts short.
    async fn keep_dialling(self: Arc<Self>, address: String, retry: Arc<Notify>) {
        let is_configured = self.settings.peers.values().any(|known| *known == address);
        let mut backoff = DIAL_BACKOFF;
        let mut down_since = Instant::now();
        while is_configured || down_since.elapsed() < ADDRESS_LIFETIME || self.has_member_at(&address) {
            match self.dial(&address, self.settings.lease).await {
                Ok((socket, greeting)) => {
                    self.run_dialled_connection(&address, socket, &greeting).await;
                    backoff = DIAL_BACKOFF;
                    down_since = Instant::now();
                }
                Err(error) => self.peers.update(&address, |state| state.failure = Some(error)),
            }
            let _ = timeout(backoff.next_delay(), retry.notified()).await;
        }
        lock(&self.peers.addresses).remove(&address);
    }

    /// Runs a connection that this node has dialled, until it fails. Meanwhile the peer is listed in
    /// `peers.connected`, where other tasks find it to send it requests.
    async fn run_dialled_connection(&self, address: &str, socket: Socket, greeting: &Greeting) {
        let link = Arc::<Link>::default();
        tracing::info!(node = self.settings.node, peer = greeting.name, "connected");
        let peer = Peer {
            member: greeting.member(),
            url: greeting.url.clone(),
            is_second_site: greeting.is_second_site,
            link: Arc::clone(&link),
            address: address.to_owned(),
            bulk: Default::default(),
        };
        self.peers.update(address, |state| state.failure = None);
        self.peers.connected.send_modify(|connected| {
            connected.insert(address.to_owned(), Arc::new(peer));
        });
        // Only replies arrive on a dialled connection.
        let deliver_reply = |number, reply| link.deliver_reply(number, reply);
        let error = self.run_link(&link, socket, greeting, deliver_reply).await;
        self.peers.connected.send_modify(|connected| {
            connected.remove(address);
        });
        *lock(&self.peers.last_disconnect) = Some(Instant::now());
        tracing::info!(node = self.settings.node, peer = greeting.name, %error, "disconnected");
    }

    /// Returns this node's greeting. It names the addresses that are connected or have dialled this node
    /// lately, so that the peer dials them too.
    fn greeting(&self, max_silence: Duration) -> Greeting {
        let connected = self.peers.connected.borrow();
        let mut known = Vec::new();
        for (address, state) in lock(&self.peers.addresses).iter() {
            if connected.contains_key(address)
                || state.dialled_in_at.is_some_and(|at| at.elapsed() < ADDRESS_LIFETIME)
            {
                known.push(address.clone());
            }
        }
        Greeting {
            cluster: self.settings.cluster.clone(),
            name: self.settings.node.clone(),
            url: self.settings.url.clone(),
            is_second_site: self.settings.second_site,
            address: self.address.clone(),
            lineage: self.identity.lineage(),
            known,
            timeout: max_silence,
            is_outdated: false,
        }
    }

    async fn dial(self: &Arc<Self>, address: &str, max_silence: Duration) -> io::Result<(Socket, Greeting)> {
        let opening = self.world.dial(address).await?;
        let own = self.greeting(max_silence);
        let exchange = async {
            let mut socket = opening.await?;
            write_greeting(&mut socket, &own).await?;
            read_greeting(&mut socket).await.map(|peer| (socket, peer))
        };
        let timed_out = |_| io::Error::new(ErrorKind::TimedOut, "it doesn't respond");
        let (socket, peer) = timeout(OPEN_TIMEOUT, exchange).await.map_err(timed_out)??;
        self.refuse_other_cluster_or_same_id(&peer)?;
        // A greeting's `is_outdated` is about the disk of its receiver.
        if peer.is_outdated {
            // The peer may have compared the `own` greeting with this node's later pings, from another
            // connection. That proves nothing, so the next greeting must decide.
            if self.identity.has_overtaken(&own.lineage) {
                return Err(io::Error::other("this server's greeting took too long to arrive"));
            }
            self.identity.replace_disk_id(own.lineage.disk);
        }
        // This node has already sent its greeting, so it can't tell the peer the result of this check. An
        // outdated peer finds out when it dials this node.
        let is_peer_outdated = !self.identity.remember_unless_outdated(&peer.lineage);
        // This node's disk may have taken a new id above, or because of another connection. The `own`
        // greeting then names the wrong id.
        if is_peer_outdated || self.has_new_id_since(&own) {
            return Err(io::Error::other("one of the two disks is an outdated copy"));
        }

        // If this disk turns out to be a copy, `settle_doubt` lets it keep its id only if every voter has
        // vouched for it.
        self.identity.record_vouched_by(peer.lineage.disk);
        for address in &peer.known {
            self.ensure_dialling(address);
        }
        Ok((socket, peer))
    }

    fn has_new_id_since(&self, own: &Greeting) -> bool {
        own.lineage.disk != self.identity.id()
    }

    /// Fails if the peer belongs to another cluster, or if both nodes have the same disk id. Equal ids mean
    /// that this node has dialled itself, or that one disk is a clone of the other.
    fn refuse_other_cluster_or_same_id(&self, peer: &Greeting) -> io::Result<()> {
        if peer.cluster != self.settings.cluster {
            let reason = format!("it belongs to the cluster `{}`", peer.cluster.escape_debug());
            return Err(io::Error::new(ErrorKind::InvalidData, reason));
        }
        if peer.lineage.disk == self.identity.id() {
            let is_other_server = peer.name != self.settings.node;
            // If this node's directory has a changed creation time (`is_in_doubt`), this disk is the clone,
            // and takes a new id. If neither node sees such a change, the other nodes must find the clone.
            if is_other_server && self.identity.is_in_doubt() {
                self.identity.replace_disk_id(peer.lineage.disk);
            }
            let kind = if is_other_server { ErrorKind::Other } else { ErrorKind::AlreadyExists };
            return Err(io::Error::new(kind, "it is this server, or a clone of it"));
        }
        Ok(())
    }

    /// Runs a connection until it fails, or this node takes a new id. `receive` gets the number and the body
    /// of each message except the pings.
    async fn run_link(
        &self,
        link: &Link,
        socket: Socket,
        peer: &Greeting,
        mut receive: impl FnMut(u64, Bytes),
    ) -> io::Error {
        let make_ping = || self.identity.stamp();
        let read_message = |number: u64, body: Bytes| match number {
            PING => {
                if let Ok(stamp) = postcard::from_bytes(&body) {
                    self.identity.remember_stamp(peer.lineage.disk, stamp);
                }
            }
            _ => receive(number, body),
        };
        // The peer knows this node by the id in its greeting, so a new id needs a new connection.
        let mut own_id = self.identity.disk.subscribe();
        let max_silence = peer.timeout.max(self.settings.lease);
        tokio::select! {
            biased;
            error = link.run(socket, max_silence, make_ping, read_message) => error,
            _ = own_id.changed() => io::Error::other("this server has a new id"),
        }
    }

    /// Returns the connection for bulk data to a peer, and dials it first if none is open. It is a second
    /// connection, beside the peer's `link`.
    pub(crate) async fn bulk_link(self: &Arc<Self>, peer: &Peer) -> io::Result<Arc<Link>> {
        let mut bulk = peer.bulk.lock().await;
        if let Some(link) = bulk.as_ref().filter(|link| !link.is_closed()) {
            return Ok(Arc::clone(link));
        }
        let (socket, greeting) = self.dial(&peer.address, BULK_TIMEOUT).await?;
        // Another node may have this address by now, or the peer's disk may have taken a new id.
        if greeting.lineage.disk != peer.member.disk {
            return Err(not_connected());
        }
        let link = Arc::<Link>::default();
        *bulk = Some(Arc::clone(&link));
        self.spawn(Arc::clone(self).run_bulk_link(Arc::clone(&link), socket, greeting));
        Ok(link)
    }

    /// Runs a connection for bulk data until it fails, or nothing uses it any more.
    async fn run_bulk_link(self: Arc<Self>, link: Arc<Link>, socket: Socket, peer: Greeting) {
        let deliver_reply = |number, reply| link.deliver_reply(number, reply);
        // This function holds one reference to `link`. Any further reference belongs to a user of the link:
        // the `Peer`, or a transfer.
        let wait_until_unused = async {
            while Arc::strong_count(&link) > 1 {
                tokio::time::sleep(BULK_TIMEOUT).await;
            }
        };
        tokio::select! {
            biased;
            _ = self.run_link(&link, socket, &peer, deliver_reply) => {}
            () = wait_until_unused => {}
        }
    }

    /// Each accepted connection gets a task that exchanges greetings, and then passes requests to `respond`.
    async fn keep_accepting<R, F>(self: Arc<Self>, respond: R)
    where
        R: Fn(Incoming) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        // Limit the number of unauthenticated connections: each holds a permit until its greeting is done.
        let permits = Arc::new(Semaphore::new(MAX_OPENING));
        loop {
            let permit = Arc::clone(&permits).acquire_owned().await.expect("it is never closed");
            let Ok(opening) = self.world.accept().await else {
                // The process may have run out of file descriptors. Pause, because another attempt would then
                // fail at once.
                tokio::time::sleep(self.settings.lease).await;
                continue;
            };
            let endpoint = Arc::clone(&self);
            let respond = respond.clone();
            self.spawn(async move {
                let greeted = timeout(OPEN_TIMEOUT, endpoint.greet_accepted(opening)).await;
                drop(permit);
                if let Ok(Ok((socket, greeting))) = greeted {
                    endpoint.answer_requests(socket, &greeting, respond).await;
                }
            });
        }
    }

    async fn greet_accepted(self: &Arc<Self>, opening: Opening) -> io::Result<(Socket, Greeting)> {
        let mut socket = opening.await?;
        let peer = read_greeting(&mut socket).await?;
        let max_silence = peer.timeout.max(self.settings.lease);
        // A refused peer still gets a greeting, from which it learns why.
        if let Err(refusal) = self.refuse_other_cluster_or_same_id(&peer) {
            let own = self.greeting(max_silence);
            write_greeting(&mut socket, &own).await?;
            return Err(refusal);
        }
        // A peer whose disk is an outdated copy still gets the greeting, which tells it to take a new id.
        let is_peer_outdated = !self.identity.remember_unless_outdated(&peer.lineage);
        let own = Greeting { is_outdated: is_peer_outdated, ..self.greeting(max_silence) };
        write_greeting(&mut socket, &own).await?;
        self.ensure_dialling(&peer.address);
        self.peers.update(&peer.address, |state| {
            state.dialled_in_at = Some(Instant::now());
            // The peer is evidently up, so end the backoff and dial it at once. Don't do so for an outdated
            // peer: two nodes that refuse each other would make each other dial without a pause.
            if !is_peer_outdated {
                state.retry.notify_one();
            }
        });
        // If this node has taken a new id meanwhile, the greeting that it has sent names the wrong id.
        if is_peer_outdated || self.has_new_id_since(&own) {
            return Err(not_connected());
        }
        Ok((socket, peer))
    }

    /// Runs an accepted connection, with a task for each request. The tasks end with the connection.
    async fn answer_requests<F>(&self, socket: Socket, peer: &Greeting, respond: impl Fn(Incoming) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let link = Arc::<Link>::default();
        let caller = Arc::new(peer.member());
        let mut tasks = JoinSet::new();
        let start_task = |number, request| {
            // The set would otherwise keep the tasks that have finished.
            while tasks.try_join_next().is_some() {}
            let incoming = Incoming { caller: Arc::clone(&caller), link: Arc::clone(&link), number, request };
            // The runtime has one thread, and starts tasks in order. So appends reach openraft in order.
            tasks.spawn(respond(incoming));
        };
        self.run_link(&link, socket, peer, start_task).await;
    }
}
