//! A node on a thread of its own, with blocking methods.
//!
//! A *node* is this server's part of the Raft cluster, with all its replicas. The *list* is the cluster's
//! list of pipelines, which is a replicated stream with the key `Key::REGISTRY`. A *job* is blocking work,
//! such as a sync, that the node runs on a pool of threads.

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

use super::node::{Node, Relay};
use super::recovery::{Recovered, RecoveryPlan};
use crate::blocking::outside_runtime;
use crate::listing::{List, Listing, Slot};
use crate::raft::decisions::resolution::Resolution;
use crate::raft::formats::message::{Call, Reply, Request};
use crate::raft::formats::types::Key;
use crate::raft::settings::RaftSettings;
use crate::raft::transport::link::unexpected;
use crate::raft::world::os::Os;
use crate::raft::world::tls::Tls;
use crate::replication::{Details, Host, Replication};
use crate::{Error, Settings};

const JOB_THREAD_NAME: &str = "raft-disk";

/// The most jobs that wait for the disk at once.
const MAX_JOB_THREADS: usize = 128;
const JOB_THREAD_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a node that is dropped waits for its replicas to close their files.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Embedded {
    settings: Settings,
    runtime: Handle,
    /// `None` only while this is dropped.
    node: Option<Arc<Node>>,
    /// The handle of this node's replica of the list. `None` after `leave`.
    list_replica: Mutex<Option<Replication>>,
    thread: Mutex<Option<Thread>>,
}

/// The thread that runs the node.
struct Thread {
    /// Dropping this stops the thread.
    stop_sender: oneshot::Sender<()>,
    /// The thread drops its sender when it ends.
    end_receiver: mpsc::Receiver<()>,
}

impl Thread {
    /// Starts a thread that runs the node's tasks until it is stopped, and then closes the node.
    fn spawn(runtime: Runtime, node: Arc<Node>) -> Result<Self, Error> {
        let (stop_sender, stop_receiver) = oneshot::channel();
        let (end_sender, end_receiver) = mpsc::channel();
        let run = move || {
            runtime.block_on(async {
                // The node's tasks run during this wait, which ends when `stop_sender` is dropped.
                let _ = stop_receiver.await;
                node.close(CLOSE_TIMEOUT).await;
            });
            runtime.shutdown_timeout(Duration::from_secs(1));
            drop(node);
            // This tells `end_receiver` that the thread is done.
            drop(end_sender);
        };
        std::thread::Builder::new().name("raft".to_owned()).spawn(run).map_err(Error::Thread)?;
        Ok(Self { stop_sender, end_receiver })
    }

    /// Stops the thread, and waits for it to end, so that the node's address and directory are free again.
    fn stop_and_wait(self) {
        let Self { stop_sender, end_receiver } = self;
        drop(stop_sender);
        // If one of the node's own jobs calls this, don't wait. The thread waits for its jobs before it ends,
        // so the two would wait for each other.
        let is_called_by_job = std::thread::current().name() == Some(JOB_THREAD_NAME);
        if !is_called_by_job {
            let _ = end_receiver.recv_timeout(2 * CLOSE_TIMEOUT);
        }
    }
}

impl std::fmt::Debug for Embedded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Raft").field(&self.settings.node).finish()
    }
}

fn unavailable(action: &'static str) -> impl Fn(io::Error) -> Error {
    move |error| Error::Unavailable { action, reason: error.to_string() }
}

/// Returns a runtime with one thread for the node's tasks, and a pool for the jobs that wait for the disk.
fn build_runtime() -> Result<Runtime, Error> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .thread_name(JOB_THREAD_NAME)
        .max_blocking_threads(MAX_JOB_THREADS)
        .thread_keep_alive(JOB_THREAD_TIMEOUT)
        .build()
        .map_err(Error::Thread)
}

/// Opens the socket to which the other servers connect.
fn listen(runtime: &Runtime, address: SocketAddr) -> Result<TcpListener, Error> {
    runtime.block_on(TcpListener::bind(address)).map_err(|error| Error::Unavailable {
        action: "listen for the other servers",
        reason: format!("{address}: {error}; check this server's address in `peers`"),
    })
}

impl Embedded {
    /// Listens for the other servers, opens the cluster's directory, and runs the node on a new thread.
    pub(crate) fn start(settings: RaftSettings) -> Result<Self, Error> {
        settings.check()?;
        let address = match settings.bind {
            Some(address) => address,
            None => settings.address()?,
        };
        let runtime = build_runtime()?;
        let listener = listen(&runtime, address)?;
        let handle = runtime.handle().clone();
        let common = settings.common();
        let directory = settings.directory.clone();
        let world = Os::new(listener, Tls::new(&settings.secrets), handle.clone());
        let (node, list) =
            Node::start(settings, Arc::new(world), handle.clone()).map_err(|error| Error::Unavailable {
                action: "open the cluster's directory",
                reason: format!("{}: {error}", directory.display()),
            })?;
        let thread = Thread::spawn(runtime, Arc::clone(&node))?;
        Ok(Self {
            settings: common,
            runtime: handle,
            node: Some(node),
            list_replica: Mutex::new(Some(list)),
            thread: Mutex::new(Some(thread)),
        })
    }

    fn node(&self) -> &Arc<Node> {
        self.node.as_ref().expect("it ends with this value")
    }

    /// Waits for a future on the node's runtime. Tokio panics if that is done from inside another runtime, so
    /// `outside_runtime` then moves the wait to a separate thread.
    fn block_on<T: Send>(&self, future: impl Future<Output = T> + Send) -> T {
        outside_runtime(|| self.runtime.block_on(future))
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(crate) fn replicate(
        &self,
        key: Key,
        directory: &Path,
        options: Options,
        host: Box<dyn Host>,
    ) -> Replication {
        self.node().replicate(key, directory, options, host)
    }

    /// Brings this node's copy of the list up to date. `action` names the caller's purpose, for the error.
    pub(crate) fn refresh_list(&self, action: &'static str) -> Result<(), Error> {
        self.block_on(self.node().refresh_list()).map_err(unavailable(action))
    }

    pub(crate) fn list(&self, only: Option<&str>) -> Result<List, Error> {
        self.block_on(self.node().list(only)).map_err(unavailable("read the list of pipelines"))
    }

    pub(crate) fn note_reconciled(&self, list: &List) {
        self.node().note_reconciled(list.generation);
    }

    /// Stores `listing` under `name` in the cluster's list of pipelines, as a compare-and-swap. `slot` is the
    /// entry for `name` that the caller has read. If the entry has changed since, nothing is stored. Returns
    /// whether the entry holds `listing` afterwards.
    pub(crate) fn put_listing(&self, name: &str, listing: &Listing, slot: &Slot) -> Result<bool, Error> {
        self.block_on(self.node().put_listing(name, listing, slot))
            .map_err(unavailable("declare the pipeline"))
    }

    /// Records in the list that the pipeline with this id is deleted.
    pub(crate) fn put_tombstone(&self, name: &str, id: u64) -> Result<(), Error> {
        self.block_on(self.node().put_tombstone(name, id)).map_err(unavailable("delete the pipeline"))
    }

    /// Waits up to `limit` for the list to change. Returns whether it has changed since the last call.
    pub(crate) fn wait_for_list(&self, limit: Duration) -> bool {
        self.block_on(async { timeout(limit, self.node().wait_for_list_change()).await.is_ok() })
    }

    /// Returns the problems that an operator must fix.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        // The group `REGISTRY` replicates the list of pipelines. Warn if another node has a conflicting Raft
        // log for that group, a `rival`.
        let rival = match self.node().replica(&Key::REGISTRY) {
            Ok(list) => lock(&list.rival).clone(),
            Err(_) => None,
        };
        if let Some(rival) = rival {
            warnings.push(rival.alert);
        }
        // Warn if other nodes can't connect to this one.
        if let Some(obstacle) = self.node().endpoint.world.obstacle() {
            warnings.push(obstacle);
        }
        // Warn if two nodes have the same name.
        warnings.extend(self.node().describe_namesakes());
        // Warn about each peer that has another protocol or cluster, or whose host name doesn't resolve.
        warnings.extend(self.node().endpoint.peers.refusals());
        warnings
    }

    pub(crate) fn list_details(&self) -> Option<Details> {
        lock(&self.list_replica).as_ref().map(Replication::details)
    }

    /// Begins to check this node's replica of the list of pipelines for damage. Returns a `Scrub` with which
    /// the caller checks the replica's stream, or `None` while the replica is closed.
    pub(crate) fn scrub_list(&self) -> Option<Scrub> {
        if let Some(list) = &*lock(&self.list_replica) {
            // The replica checks its other files, such as its checkpoint, by itself in the background.
            list.scrub();
        }
        self.node().registry.scrub()
    }

    /// Fails if this node is still joining, or if the list or a pipeline would have no majority without it.
    pub(crate) fn check_leave(&self) -> Result<(), Error> {
        self.block_on(self.node().check_leave()).map_err(unavailable("leave the cluster"))
    }

    /// Marks this node as leaving, so that other nodes that want to leave don't count on its vote.
    ///
    /// Fails if this node is still joining, or if a Raft group would have no majority without it. The node
    /// then isn't marked.
    pub(crate) fn begin_leave(&self) -> Result<(), Error> {
        self.block_on(self.node().begin_leave()).map_err(unavailable("leave the cluster"))
    }

    /// Removes the named server from the list's voters. Returns false if there is no such voter.
    pub(crate) fn remove_voter(&self, node: &str) -> Result<bool, Error> {
        self.block_on(self.node().remove_voter(node)).map_err(unavailable("remove the server"))
    }

    /// Returns the time until which this node may act as the stream's leader.
    pub(crate) fn confirm_lead(&self, key: &Key) -> Result<Instant, Error> {
        let confirmed = self.node().replica(key).and_then(|replica| self.block_on(replica.confirm_lead()));
        confirmed.map(Into::into).map_err(unavailable("act as the leader"))
    }

    /// Sets the function that answers what other nodes send with `request`.
    pub(crate) fn serve(&self, relay: Relay) {
        *lock(&self.node().relay) = Some(relay);
    }

    pub(crate) fn has_joined(&self) -> bool {
        self.block_on(self.node().has_joined_cluster())
    }

    pub(crate) fn is_connected(&self, node: &str) -> bool {
        self.node().endpoint.peers.connected_by_name(node).is_some()
    }

    pub(crate) fn connected_nodes(&self) -> Vec<String> {
        self.node().endpoint.peers.all().iter().map(|peer| peer.member.name.clone()).collect()
    }

    /// Sends a request to the named node, and waits up to `limit` for its response. Returns `None` if that
    /// node isn't connected, or doesn't serve requests.
    pub(crate) fn request(
        &self,
        node: &str,
        request: Vec<u8>,
        limit: Duration,
    ) -> Result<Option<Vec<u8>>, Error> {
        let Some(peer) = self.node().endpoint.peers.connected_by_name(node) else { return Ok(None) };
        // `number` pairs the request with its reply on the shared connection.
        let (number, reply) = peer.link.begin_call();
        peer.link.send_large(number, &Request::Relay(request.into()));
        let call = async {
            match timeout(limit, reply).await?? {
                Reply::Relayed(response) => Ok(Some(response.into())),
                // The other node hasn't called `serve`.
                Reply::Done => Ok(None),
                _ => Err(unexpected()),
            }
        };
        self.block_on(call).map_err(unavailable("reach another node"))
    }

    /// Asks the stream's leader how many events are committed. A majority must confirm that leader.
    pub(crate) fn read_index(
        &self,
        key: Key,
    ) -> impl Future<Output = Result<Sequence, Error>> + Send + use<> {
        let node = Arc::clone(self.node());
        // The call runs on the node's runtime, so that any executor can poll the future.
        let reading = self.runtime.spawn(async move { node.call_leader(&key, || Call::ReadIndex).await });
        async move {
            reading.await.unwrap_or_else(|error| Err(error.into())).map_err(unavailable("confirm the leader"))
        }
    }

    pub(crate) fn plan_resolution(&self, key: &Key) -> Resolution {
        self.block_on(self.node().plan_resolution(key))
    }

    pub(crate) fn plan_recovery(&self, lost: Option<&[String]>) -> Result<RecoveryPlan, Error> {
        self.block_on(self.node().plan_recovery(lost)).map_err(unavailable("recover the cluster"))
    }

    pub(crate) fn recover(&self, lost: Option<&[String]>) -> Result<Vec<Recovered>, Error> {
        self.block_on(self.node().recover(lost)).map_err(unavailable("recover the cluster"))
    }

    /// Gives up this node's vote in the Raft group that replicates the list of pipelines. Returns false if
    /// that takes longer than `limit`. Any later call does nothing, and returns true.
    pub(crate) fn leave(&self, limit: Duration) -> bool {
        let list = lock(&self.list_replica).take();
        let Some(list) = list else { return true };
        list.leave(limit)
    }
}

impl Drop for Embedded {
    fn drop(&mut self) {
        let thread = lock(&self.thread).take();
        let list_replica = lock(&self.list_replica).take();
        // Dropping the handle tells the replica to stop.
        drop(list_replica);
        self.node = None;
        if let Some(thread) = thread {
            thread.stop_and_wait();
        }
    }
}
