//! A node on a thread of its own, with blocking methods.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use disruptor_engine::{Options, Scrub, Sequence, lock};
use tokio::net::TcpListener;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::node::Node;
use super::reads::{Reads, Turn};
use super::recovery::{Recovered, RecoveryPlan};
use crate::Error;
use crate::blocking::outside_runtime;
use crate::listing::{List, Listing};
use crate::raft::decisions::resolution::Resolution;
use crate::raft::formats::edit::Edit;
use crate::raft::formats::message::{Reply, Request};
use crate::raft::formats::types::Key;
use crate::raft::settings::RaftSettings;
use crate::raft::transport::link::unexpected;
use crate::raft::world::os::Os;
use crate::raft::world::tls::Tls;
use crate::replication::{Consistency, Details, Host, Replication};

const JOB_THREAD_NAME: &str = "raft-disk";

/// The most jobs that wait for the disk at once.
const MAX_JOB_THREADS: usize = 128;
const JOB_THREAD_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a node that is dropped waits for its replicas to close their files.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A node's part in a cluster, which its replicated streams share.
///
/// It has its own tokio runtime. Its methods block, and may be called on any thread, even inside another
/// runtime. Unless a method says otherwise, it fails with [`Error::Unavailable`] if too few nodes respond.
#[derive(derive_more::Debug)]
#[debug("Cluster({:?})", self.name())]
pub struct Cluster {
    runtime: Handle,
    /// The handle of this node's replica of the list. `None` after `leave`.
    list_replica: Mutex<Option<Replication>>,
    node: Arc<Node>,
    reads: Arc<Reads>,
    /// Fields are dropped in order, so the list's replica has been told to stop, and the node is released.
    _thread: Thread,
}

/// The thread that runs the node's tasks until this is dropped, and then closes the node.
struct Thread {
    stop: Option<oneshot::Sender<()>>,
    /// The thread drops its sender when it ends.
    end: Mutex<mpsc::Receiver<()>>,
}

impl Thread {
    fn spawn(runtime: Runtime, node: Arc<Node>) -> Result<Self, Error> {
        let (stop, stopped) = oneshot::channel();
        let (ending, end) = mpsc::channel();
        let run = move || {
            runtime.block_on(async {
                let _ = stopped.await;
                node.close(CLOSE_TIMEOUT).await;
            });
            runtime.shutdown_timeout(Duration::from_secs(1));
            drop((node, ending));
        };
        std::thread::Builder::new().name("raft".to_owned()).spawn(run).map_err(Error::Thread)?;
        Ok(Self { stop: Some(stop), end: Mutex::new(end) })
    }
}

/// Waits until the node's address and directory are free again.
impl Drop for Thread {
    fn drop(&mut self) {
        self.stop = None;
        // The thread waits for its jobs, so a job must not wait for the thread.
        if std::thread::current().name() != Some(JOB_THREAD_NAME) {
            let _ = lock(&self.end).recv_timeout(2 * CLOSE_TIMEOUT);
        }
    }
}

fn unavailable(action: &'static str) -> impl Fn(io::Error) -> Error {
    move |error| Error::Unavailable { action, reason: error.to_string() }
}

impl Cluster {
    /// Starts a node. It connects to its peers in the background, so the nodes may start in any order.
    ///
    /// # Errors
    /// Returns [`Error::Setting`] for an invalid setting, and [`Error::Unavailable`] if the node's address or
    /// directory can't be used.
    pub fn start(settings: RaftSettings) -> Result<Arc<Self>, Error> {
        outside_runtime(|| Self::start_here(settings)).map(Arc::new)
    }

    fn start_here(settings: RaftSettings) -> Result<Self, Error> {
        settings.check()?;
        let address = match settings.bind {
            Some(address) => address,
            None => settings.address()?,
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .thread_name(JOB_THREAD_NAME)
            .max_blocking_threads(MAX_JOB_THREADS)
            .thread_keep_alive(JOB_THREAD_TIMEOUT)
            .build()
            .map_err(Error::Thread)?;
        let listener = runtime.block_on(TcpListener::bind(address)).map_err(|error| Error::Unavailable {
            action: "listen for the other servers",
            reason: format!("{address}: {error}; check this server's address in the cluster"),
        })?;
        let handle = runtime.handle().clone();
        let directory = settings.directory.clone();
        let world = Os::new(listener, Tls::new(&settings.secrets), handle.clone());
        let (node, list) =
            Node::start(settings, Arc::new(world), handle.clone()).map_err(|error| Error::Unavailable {
                action: "open the cluster's directory",
                reason: format!("{}: {error}", directory.display()),
            })?;
        let _thread = Thread::spawn(runtime, Arc::clone(&node))?;
        Ok(Self {
            runtime: handle,
            node,
            list_replica: Mutex::new(Some(list)),
            reads: Arc::default(),
            _thread,
        })
    }

    /// Waits for a future on the node's runtime. Tokio panics if that is done from inside another runtime, so
    /// `outside_runtime` then moves the wait to a separate thread.
    fn block_on<T: Send>(&self, future: impl Future<Output = T> + Send) -> T {
        outside_runtime(|| self.runtime.block_on(future))
    }

    /// Returns this node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.node.endpoint.settings.node
    }

    /// Adds to the [seeds](RaftSettings::seeds) until this node stops. Does nothing unless it has that setting.
    pub fn add_seed(&self, seed: &str) {
        self.block_on(self.node.endpoint.add_seed(seed));
    }

    /// Whether this node has a cluster, and the node at `address` isn't known to belong to it.
    #[must_use]
    pub fn is_stranger(&self, address: &str) -> bool {
        let endpoint = &self.node.endpoint;
        self.node.cluster_id().is_some() && !self.block_on(endpoint.is_connected_to(address))
    }

    /// Reads the list of pipelines. `action` completes "cannot …" in the error.
    pub fn list(&self, action: &'static str) -> Result<Arc<List>, Error> {
        self.block_on(self.node.read_list()).map_err(unavailable(action))
    }

    /// Whether an operator has ever recovered the list. Also true while this node can't tell.
    pub fn was_list_recovered(&self) -> bool {
        let history = self.node.replica(&Key::LIST).ok().and_then(|it| it.history());
        history.is_none_or(|it| it.generation > 0)
    }

    /// Stores `listing` under `name`. Returns false, and does nothing, if the name's entry has changed since
    /// the list was `read`. After an error, the listing may still have been stored.
    pub fn put_listing(&self, name: &str, listing: &Listing, read: &List) -> Result<bool, Error> {
        self.block_on(self.node.put_listing(name, listing, read)).map_err(unavailable("declare the pipeline"))
    }

    /// Deletes the pipeline with this id from the list. A pipeline with the same name but another id is kept.
    pub fn delete_listing(&self, name: &str, id: u64) -> Result<(), Error> {
        let edit = Edit::Delete { name: name.to_owned(), id };
        self.block_on(self.node.edit_list(edit)).map_err(unavailable("delete the pipeline"))
    }

    /// Whether the voters are at another site than this node, which then only copies.
    #[must_use]
    pub fn is_remote_standby(&self) -> bool {
        self.node.is_remote_standby()
    }

    /// Records in the list whether a node is a remote standby.
    pub fn set_remote_standby(&self, node: &str, is_standby: bool) -> Result<(), Error> {
        let edit = Edit::RemoteStandby { node: node.to_owned(), is_standby };
        self.block_on(self.node.edit_list(edit)).map_err(unavailable("record the server's site"))
    }

    /// Stores whether the list names remote standbys. If it does, then after a restart this node elects no leader
    /// until it knows that the other site hasn't taken over.
    pub fn remember_sites(&self, list: &List) -> Result<(), Error> {
        self.node
            .remember_sites(!list.remote_standbys().is_empty())
            .map_err(unavailable("record the cluster's sites"))
    }

    /// Returns the [URL](RaftSettings::url) of a connected node.
    #[must_use]
    pub fn url_of(&self, node: &str) -> Option<String> {
        Some(self.node.endpoint.peers.connected_by_name(node)?.url.clone())
    }

    /// Returns how many edits this node's replica of the list has, as soon as that is more than `seen`, or
    /// after `limit`.
    pub fn wait_for_list(&self, seen: Sequence, limit: Duration) -> Sequence {
        self.block_on(async { drop(timeout(limit, self.node.wait_for_edits(seen + 1)).await) });
        self.node.replica(&Key::LIST).map_or(0, |it| *it.machine.applied_end.borrow())
    }

    /// Returns the problems that an operator must fix.
    pub fn warnings(&self) -> Vec<String> {
        let node = &self.node;
        let rival = node.replica(&Key::LIST).ok().and_then(|list| lock(&list.rival).clone());
        let own = [rival.map(|it| it.alert), node.endpoint.world.obstacle(), node.describe_namesakes()];
        own.into_iter().flatten().chain(node.endpoint.peers.refusals()).collect()
    }

    /// Returns for how long the running write to the node's directory has taken. There is one each second.
    pub fn disk_stall(&self) -> Option<Duration> {
        self.node.endpoint.identity.stall()
    }

    /// Returns the state of this node's replica of the list of pipelines, or `None` once it has left.
    pub fn list_details(&self) -> Option<Details> {
        lock(&self.list_replica).as_ref().map(Replication::details)
    }

    /// Begins to check this node's replica of the list of pipelines for damage. Returns a `Scrub` with which
    /// the caller checks the replica's stream, or `None` while the replica is closed.
    pub fn scrub_list(&self) -> Option<Scrub> {
        if let Some(list) = &*lock(&self.list_replica) {
            // The replica checks its other files, such as its checkpoint, by itself in the background.
            list.scrub();
        }
        self.node.list.scrub()
    }

    /// Marks this node as leaving, so that other nodes that want to leave don't count on its vote.
    ///
    /// Fails if this node is still joining, or if a Raft group would have no majority without it. The node
    /// then isn't marked.
    pub fn begin_leave(&self) -> Result<(), Error> {
        self.block_on(self.node.begin_leave()).map_err(unavailable("leave the cluster"))
    }

    /// Removes a node that is lost for good from the voters of the list of pipelines. Each stream then
    /// removes it from its own voters, within seconds. Returns false if no voter has this name, and fails if
    /// the node is running.
    pub fn remove_voter(&self, node: &str) -> Result<bool, Error> {
        self.block_on(self.node.remove_voter(node)).map_err(unavailable("remove the server"))
    }

    /// Checks that a majority confirms this node as a stream's leader, within 2 s. Call this before causing
    /// an effect outside the stream, such as a write to a file.
    ///
    /// Returns the time until which the caller may act without asking again. While events are being
    /// committed, this returns at once.
    pub fn confirm_lead(&self, name: &str, id: u64) -> Result<Instant, Error> {
        let confirmed =
            self.node.replica(&Key::new(name, id)).and_then(|replica| self.block_on(replica.confirm_lead()));
        confirmed.map(Into::into).map_err(unavailable("act as the leader"))
    }

    /// Responds to the [requests](Self::request) of other nodes, until the cluster is dropped. `respond` may
    /// block, and several calls may run at once.
    pub fn serve(&self, respond: impl Fn(&[u8]) -> Vec<u8> + Send + Sync + 'static) {
        *lock(&self.node.responder) = Some(Arc::new(respond));
    }

    /// Whether this node has a connection to the node with this name.
    pub fn is_connected(&self, node: &str) -> bool {
        self.node.endpoint.peers.connected_by_name(node).is_some()
    }

    /// Whether this node is connected to a majority of the list's voters, itself included. This needs no
    /// leader, because nodes with full disks may be unable to elect one.
    pub fn reaches_majority(&self) -> bool {
        let voters = self.list_details().map(|list| list.voters).unwrap_or_default();
        if voters.is_empty() {
            // The list hasn't opened since the start, or this node hasn't joined yet.
            let connected = self.connected_nodes().len();
            return connected > 0 && 2 * (connected + 1) > self.node.endpoint.settings.expected_nodes();
        }
        let reached = voters.iter().filter(|voter| *voter == self.name() || self.is_connected(voter));
        2 * reached.count() > voters.len()
    }

    /// Returns the names of the nodes to which this one has a connection.
    pub fn connected_nodes(&self) -> Vec<String> {
        self.node.endpoint.peers.all().iter().map(|peer| peer.member.name.clone()).collect()
    }

    /// Returns the names of the connected nodes that are dialled at an IP address, with those addresses.
    #[must_use]
    pub fn connected_addresses(&self) -> Vec<(String, SocketAddr)> {
        let peers = self.node.endpoint.peers.all();
        peers.iter().filter_map(|peer| Some((peer.member.name.clone(), peer.address.parse().ok()?))).collect()
    }

    /// Sends a request to the named node, and waits up to `limit` for its response. Returns `None` if that
    /// node isn't connected, or doesn't [serve](Self::serve) requests. After a timeout, the node may still
    /// have received the request.
    pub fn request(&self, node: &str, request: Vec<u8>, limit: Duration) -> Result<Option<Vec<u8>>, Error> {
        let Some(peer) = self.node.endpoint.peers.connected_by_name(node) else { return Ok(None) };
        // `number` pairs the request with its reply on the shared connection.
        let (number, reply) = peer.link.begin_call();
        peer.link.send_large(number, &Request::Application(request.into()));
        let call = async {
            match timeout(limit, reply).await?? {
                Reply::Application(response) => Ok(Some(response.into())),
                // The other node hasn't called `serve`.
                Reply::Done => Ok(None),
                _ => Err(unexpected()),
            }
        };
        self.block_on(call).map_err(unavailable("reach another node"))
    }

    /// Returns how many of a stream's events are committed, according to a leader that a majority confirms
    /// within 2 s. A read that waits for these events is linearizable. The future needs no particular
    /// executor.
    pub fn read_index(
        &self,
        name: &str,
        id: u64,
    ) -> impl Future<Output = Result<(Sequence, Turn), Error>> + Send + use<> {
        let confirmed = self.reads.join(&self.runtime, &self.node, Key::new(name, id));
        async move {
            let stopped = |_| Err(io::Error::other("the node has stopped"));
            confirmed.await.unwrap_or_else(stopped).map_err(unavailable("confirm the leader"))
        }
    }

    /// Returns how this node can make its replica of a stream authoritative. This waits up to 2 s for an
    /// election, and for silent nodes.
    #[doc(hidden)]
    pub fn plan_resolution(&self, name: &str, id: u64) -> Resolution {
        self.block_on(self.node.plan_resolution(&Key::new(name, id)))
    }

    /// Returns what a recovery would do, and changes nothing. Without `lost`, it finds the lost nodes as
    /// [`recover`](Self::recover) does.
    pub fn plan_recovery(&self, lost: Option<&[String]>) -> Result<RecoveryPlan, Error> {
        self.block_on(self.node.plan_recovery(lost)).map_err(unavailable("recover the cluster"))
    }

    /// Like [`recover_without`](Self::recover_without), but finds the lost nodes itself.
    ///
    /// If any node is absent, the call first waits for it, until 10 s after this node last lost a connection
    /// (or started, if it never lost one). The nodes that are still absent then count as lost.
    pub fn recover(&self) -> Result<Vec<Recovered>, Error> {
        self.block_on(self.node.recover(None)).map_err(unavailable("recover the cluster"))
    }

    /// Recovers after a majority of the nodes is lost for good. **Events that only the lost nodes had are
    /// dropped.**
    ///
    /// Each stream that has no leader continues from its best remaining replica. The recovery covers the list
    /// of pipelines, and the streams that this node replicates.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if a remaining node doesn't respond, if it is unclear which replica is
    /// best, or if the chosen replica can't lead. Repeating the call is harmless.
    pub fn recover_without(&self, lost: &[String]) -> Result<Vec<Recovered>, Error> {
        self.block_on(self.node.recover(Some(lost))).map_err(unavailable("recover the cluster"))
    }

    /// Gives up this node's vote on the list of pipelines, for good. Call this after each stream has been
    /// [left](Replication::leave). Returns false on timeout. Any later call does nothing, and returns true.
    #[must_use]
    pub fn leave(&self, limit: Duration) -> bool {
        let list = lock(&self.list_replica).take();
        let Some(list) = list else { return true };
        list.leave(limit)
    }
}

impl Replication {
    /// Replicates the named stream into this directory. This node becomes the leader if no other node is.
    ///
    /// - `id` distinguishes the stream from an earlier stream with the same name. A replica of the earlier
    ///   stream is [moved aside](crate::replication::move_aside).
    /// - A stream that wasn't replicated before keeps its events if no other node has any.
    ///
    /// Problems are reported in the [status](Self::status), while the node retries.
    pub fn start(
        cluster: &Arc<Cluster>,
        (name, id): (&str, u64),
        directory: &Path,
        options: Options,
        _: Consistency,
        host: impl Host,
    ) -> Result<Self, Error> {
        let started = cluster.node.replicate(Key::new(name, id), directory, options, Box::new(host));
        Ok(started.keeping(Arc::<Cluster>::clone(cluster)))
    }
}
