//! A node's connections to the other nodes.
//!
//! Each node dials every address that it knows: those in its settings, those of the nodes that dial it, and
//! those that its peers know. So a new node, or one with a new address, only has to reach one peer. A
//! connection begins with the [`MAGIC`] and a [`Greeting`] from each side.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::supervise::Backoff;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::link::{Link, PING, lost};
use crate::lock::lock;
use crate::raft::formats::types::{DiskId, Member, encode};
use crate::raft::running::node::Node;
use crate::raft::running::respond::respond;
use crate::raft::storage::identity::Lineage;
use crate::raft::world::{Opening, Socket};

/// The protocol and its version.
const MAGIC: [u8; 8] = *b"DPRaft\0\x02";

const MAX_GREETING_BYTES: u32 = 1 << 20;

/// The limits for connections whose peer isn't authenticated yet.
const MAX_OPENING: usize = 256;
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection for bulk data decides no election, so it may be silent for longer.
const BULK_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an address is dialled in vain, unless it is in the settings or belongs to a member.
const ADDRESS_LIFETIME: Duration = Duration::from_secs(60);

const DIAL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

#[derive(Serialize, Deserialize)]
struct Greeting {
    cluster: String,
    name: String,
    url: String,
    address: String,
    lineage: Lineage,
    /// The addresses of the nodes that this one has heard from lately.
    known: Vec<String>,
    /// How long the sender waits for a sign of life. Both sides use the longer time.
    timeout: Duration,
    /// In a response: the caller's disk has forgotten something, and must take a new id.
    is_outdated: bool,
}

/// A node that this one can call.
pub(crate) struct Peer {
    pub(crate) member: Member,
    pub(crate) url: String,
    pub(crate) link: Arc<Link>,
    pub(crate) address: String,
    /// The connection for snapshots, which would delay commits.
    bulk: tokio::sync::Mutex<Option<Arc<Link>>>,
}

#[derive(Default)]
pub(crate) struct Peers {
    /// By their addresses.
    pub(crate) connected: watch::Sender<BTreeMap<String, Arc<Peer>>>,
    addresses: Mutex<BTreeMap<String, Address>>,
    /// When a connection last ended.
    pub(crate) last_loss: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Address {
    retry: Arc<Notify>,
    heard: Option<Instant>,
    /// Why the last attempt to connect has failed.
    failure: Option<io::Error>,
}

impl Peers {
    pub(crate) fn get(&self, disk: DiskId) -> io::Result<Arc<Peer>> {
        self.connected.borrow().values().find(|peer| peer.member.disk == disk).cloned().ok_or_else(lost)
    }

    pub(crate) fn all(&self) -> Vec<Arc<Peer>> {
        let connected = self.connected.borrow();
        let by_disk: BTreeMap<_, _> = connected.values().map(|peer| (peer.member.disk, peer)).collect();
        by_disk.into_values().cloned().collect()
    }

    pub(crate) fn named(&self, name: &str) -> Option<Arc<Peer>> {
        self.connected.borrow().values().find(|peer| peer.member.name == name).cloned()
    }

    /// Returns the failures that need an operator: a peer of another kind, or a name that doesn't resolve.
    pub(crate) fn refusals(&self) -> Vec<String> {
        self.failures(|error| matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound))
    }

    fn failures(&self, is_wanted: impl Fn(&io::Error) -> bool) -> Vec<String> {
        let describe = |(address, it): (&String, &Address)| {
            let error = it.failure.as_ref().filter(|error| is_wanted(error))?;
            Some(format!("the peer at {address}: {error}"))
        };
        lock(&self.addresses).iter().filter_map(describe).collect()
    }

    fn update(&self, address: &str, change: impl FnOnce(&mut Address)) {
        lock(&self.addresses).get_mut(address).map(change);
    }
}

impl Node {
    /// Adds to a problem why this node lacks connections.
    pub(crate) fn with_causes(&self, problem: String) -> String {
        let mut causes = Vec::from_iter(self.world.obstacle());
        causes.extend(self.peers.failures(|_| true));
        if causes.is_empty() { problem } else { format!("{problem} ({})", causes.join("; ")) }
    }

    /// Keeps a connection to this address.
    pub(crate) fn add_address(self: &Arc<Self>, address: &str) {
        let mut addresses = lock(&self.peers.addresses);
        if address != self.address && !addresses.contains_key(address) {
            let retry = Arc::clone(&addresses.entry(address.to_owned()).or_default().retry);
            self.spawn(Arc::clone(self).keep_dialling(address.to_owned(), retry));
        }
    }

    async fn keep_dialling(self: Arc<Self>, address: String, retry: Arc<Notify>) {
        let is_configured = self.settings.peers.values().any(|known| *known == address);
        let (mut backoff, mut useful_at) = (DIAL_BACKOFF, Instant::now());
        while is_configured || useful_at.elapsed() < ADDRESS_LIFETIME || self.has_member_at(&address) {
            match self.dial(&address, self.settings.lease).await {
                Ok((socket, greeting)) => {
                    let (link, member) = (Arc::<Link>::default(), member(&greeting));
                    tracing::info!(node = self.settings.node, peer = member.name, "connected");
                    let (url, bulk) = (greeting.url.clone(), Default::default());
                    let peer = Peer { member, url, link: Arc::clone(&link), address: address.clone(), bulk };
                    self.peers.update(&address, |it| it.failure = None);
                    self.peers.connected.send_modify(|all| _ = all.insert(address.clone(), Arc::new(peer)));
                    let error = self
                        .run_link(&link, socket, &greeting, |number, reply| link.settle(number, reply))
                        .await;
                    self.peers.connected.send_modify(|all| _ = all.remove(&address));
                    *lock(&self.peers.last_loss) = Some(Instant::now());
                    tracing::info!(node = self.settings.node, peer = greeting.name, %error, "disconnected");
                    (backoff, useful_at) = (DIAL_BACKOFF, Instant::now());
                }
                Err(error) => self.peers.update(&address, |it| it.failure = Some(error)),
            }
            let _ = timeout(backoff.next_delay(), retry.notified()).await;
        }
        lock(&self.peers.addresses).remove(&address);
    }

    fn greeting(&self, timeout: Duration, is_outdated: bool) -> Greeting {
        let connected = self.peers.connected.borrow();
        let is_alive = |(address, it): &(&String, &Address)| {
            connected.contains_key(*address) || it.heard.is_some_and(|at| at.elapsed() < ADDRESS_LIFETIME)
        };
        let known = lock(&self.peers.addresses).iter().filter(is_alive).map(|it| it.0.clone()).collect();
        let (settings, address, lineage) = (&self.settings, self.address.clone(), self.identity.lineage());
        let (cluster, name, url) = (settings.cluster.clone(), settings.node.clone(), settings.url.clone());
        Greeting { cluster, name, url, address, lineage, known, timeout, is_outdated }
    }

    async fn dial(self: &Arc<Self>, address: &str, silence: Duration) -> io::Result<(Socket, Greeting)> {
        let opening = self.world.dial(address).await?;
        let own = self.greeting(silence, false);
        let open = async {
            let mut socket = opening.await?;
            write_greeting(&mut socket, &own).await?;
            read_greeting(&mut socket).await.map(|greeting| (socket, greeting))
        };
        let silent = |_| io::Error::new(ErrorKind::TimedOut, "it doesn't respond");
        let (socket, greeting) = timeout(OPEN_TIMEOUT, open).await.map_err(silent)??;
        self.check(&greeting)?;
        if greeting.is_outdated {
            self.identity.renew(own.lineage.disk);
        }
        // An outdated peer learns that when it dials this node.
        if !self.identity.admit(&greeting.lineage) || own.lineage.disk != self.identity.id() {
            return Err(io::Error::other("one of the two disks is an outdated copy"));
        }
        self.identity.add_voucher(greeting.lineage.disk);
        greeting.known.iter().for_each(|address| self.add_address(address));
        Ok((socket, greeting))
    }

    fn check(&self, peer: &Greeting) -> io::Result<()> {
        if peer.cluster != self.settings.cluster {
            let reason = format!("it belongs to the cluster `{}`", peer.cluster.escape_debug());
            return Err(io::Error::new(ErrorKind::InvalidData, reason));
        }
        if peer.lineage.disk == self.identity.id() {
            // A clone that knows it is a copy gives way. Otherwise, the other nodes tell it from its original.
            if peer.name != self.settings.node && self.identity.is_in_doubt() {
                self.identity.renew(peer.lineage.disk);
            }
            return Err(io::Error::other("it is this server, or a clone of it"));
        }
        Ok(())
    }

    /// Runs a connection until it fails, or this node takes a new id.
    async fn run_link(
        &self,
        link: &Link,
        socket: Socket,
        peer: &Greeting,
        mut receive: impl FnMut(u64, bytes::Bytes),
    ) -> io::Error {
        let receive = |number, body: bytes::Bytes| match number {
            PING => postcard::from_bytes(&body)
                .into_iter()
                .for_each(|it| self.identity.note(peer.lineage.disk, it)),
            _ => receive(number, body),
        };
        let mut disk = self.identity.disk.subscribe();
        tokio::select! {
            biased;
            error = link.run(socket, peer.timeout.max(self.settings.lease), || self.identity.stamp(), receive) => error,
            _ = disk.changed() => io::Error::other("this server has a new id"),
        }
    }

    /// Returns the connection for bulk data to a peer.
    pub(crate) async fn bulk(self: &Arc<Self>, peer: &Peer) -> io::Result<Arc<Link>> {
        let mut bulk = peer.bulk.lock().await;
        if let Some(link) = bulk.as_ref().filter(|link| !link.is_closed()) {
            return Ok(Arc::clone(link));
        }
        let (socket, greeting) = self.dial(&peer.address, BULK_TIMEOUT).await?;
        if greeting.lineage.disk != peer.member.disk {
            return Err(lost());
        }
        let (node, link) = (Arc::clone(self), Arc::clone(bulk.insert(Arc::default())));
        let running = Arc::clone(&link);
        self.spawn(async move {
            // It ends with the peer's entry, unless a transfer still uses it.
            let is_unused = async {
                while Arc::strong_count(&running) > 1 {
                    tokio::time::sleep(BULK_TIMEOUT).await;
                }
            };
            tokio::select! {
                biased;
                _ = node.run_link(&running, socket, &greeting, |number, reply| running.settle(number, reply)) => {}
                () = is_unused => {}
            }
        });
        Ok(link)
    }

    pub(crate) async fn keep_accepting(self: Arc<Self>) {
        let opening = Arc::new(Semaphore::new(MAX_OPENING));
        loop {
            let permit = Arc::clone(&opening).acquire_owned().await.expect("it is never closed");
            let Ok(socket) = self.world.accept().await else {
                // The process has run out of files.
                tokio::time::sleep(self.settings.lease).await;
                continue;
            };
            let node = Arc::clone(&self);
            self.spawn(async move {
                let greeted = timeout(OPEN_TIMEOUT, node.greet(socket)).await;
                drop(permit);
                if let Ok(Ok((socket, greeting))) = greeted {
                    node.answer(socket, &greeting).await;
                }
            });
        }
    }

    async fn greet(self: &Arc<Self>, socket: Opening) -> io::Result<(Socket, Greeting)> {
        let mut socket = socket.await?;
        let peer = read_greeting(&mut socket).await?;
        let checked = self.check(&peer);
        let is_outdated = checked.is_ok() && !self.identity.admit(&peer.lineage);
        let own = self.greeting(peer.timeout.max(self.settings.lease), is_outdated);
        write_greeting(&mut socket, &own).await?;
        checked?;
        self.add_address(&peer.address);
        self.peers.update(&peer.address, |it| {
            it.heard = Some(Instant::now());
            // An outdated pair would otherwise wake each other without end.
            (!is_outdated).then(|| it.retry.notify_one());
        });
        if is_outdated || own.lineage.disk != self.identity.id() { Err(lost()) } else { Ok((socket, peer)) }
    }

    async fn answer(self: &Arc<Self>, socket: Socket, peer: &Greeting) {
        let (link, caller, mut calls) = (Arc::<Link>::default(), Arc::new(member(peer)), JoinSet::new());
        // The runtime has one thread, and starts tasks in order. So appends reach openraft in order.
        let receive = |number, request| {
            while calls.try_join_next().is_some() {}
            calls.spawn(respond(Arc::clone(self), Arc::clone(&caller), Arc::clone(&link), number, request));
        };
        self.run_link(&link, socket, peer, receive).await;
    }
}

fn member(greeting: &Greeting) -> Member {
    Member { disk: greeting.lineage.disk, name: greeting.name.clone() }
}

async fn write_greeting(socket: &mut Socket, greeting: &Greeting) -> io::Result<()> {
    let body = encode(greeting, Vec::new());
    socket.write_all(&[&MAGIC[..], &(body.len() as u32).to_le_bytes(), &body].concat()).await?;
    socket.flush().await
}

async fn read_greeting(socket: &mut Socket) -> io::Result<Greeting> {
    let foreign = || {
        let reason = "it speaks another protocol; check the port, the version, and that both servers have `secrets` or neither";
        io::Error::new(ErrorKind::InvalidData, reason)
    };
    let mut head = [0; 12];
    // One byte shows a TLS record, whose sender waits for a response.
    for (index, byte) in head.iter_mut().enumerate() {
        *byte = socket.read_u8().await?;
        if MAGIC.get(index).is_some_and(|magic| magic != byte) {
            // Let the other side find out, too.
            let _ = socket.write_all(&MAGIC).await;
            return Err(foreign());
        }
    }
    let length = u32::from_le_bytes(*head.last_chunk().expect("it has four more bytes"));
    if length > MAX_GREETING_BYTES {
        return Err(foreign());
    }
    let mut body = vec![0; length as usize];
    socket.read_exact(&mut body).await?;
    postcard::from_bytes(&body).map_err(|_| foreign())
}
