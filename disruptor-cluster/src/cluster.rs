//! A node's part in a cluster, on Raft or on NATS.
//!
//! The *list of pipelines* is the cluster's shared record of its replicated pipelines. A *slot* is one name's
//! entry in that list, and a *listing* describes the pipeline with that name. On NATS, a pipeline's *log* is
//! the JetStream stream that carries its events to the replicas.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_engine::{Options, Sequence};

use crate::blocking::outside_runtime;
use crate::listing::{List, Listing, Slot};
use crate::nats::{self, Log, Nats, ReplicaSettings};
use crate::raft::{Embedded, Key, RaftSettings, Recovered, RecoveryPlan, Resolution};
use crate::replication::{Consistency, Details, Host, Replication};
use crate::{Access, Error, Settings};

/// A node's part in a cluster, which its replicated streams share.
///
/// It has its own tokio runtime. Its methods block, and may be called on any thread, even inside another
/// runtime.
#[derive(Debug)]
pub struct Cluster(Backend);

#[derive(Debug)]
enum Backend {
    Raft(Box<Embedded>),
    Nats(Arc<Nats>),
}

impl Cluster {
    /// Starts a node that replicates by Raft. It connects to its peers in the background, so the nodes may
    /// start in any order.
    ///
    /// # Errors
    /// Returns [`Error::Setting`] for an invalid setting, and [`Error::Unavailable`] if the node's address or
    /// directory can't be used.
    pub fn start(settings: RaftSettings) -> Result<Arc<Self>, Error> {
        outside_runtime(|| Embedded::start(settings))
            .map(|raft| Arc::new(Self(Backend::Raft(Box::new(raft)))))
    }

    /// Connects to NATS servers, to replicate through them. If none responds, this keeps retrying in the
    /// background.
    ///
    /// # Errors
    /// Returns [`Error::Setting`] for an invalid setting, [`Error::Nats`] for an invalid URL, and
    /// [`Error::Thread`] if the OS can't start a thread.
    pub fn connect(settings: Settings) -> Result<Arc<Self>, Error> {
        Self::connect_with(settings, &Access::default())
    }

    /// Like [`connect`](Self::connect), with credentials or certificates from files.
    ///
    /// # Errors
    /// As [`connect`](Self::connect), and [`Error::Refused`] if a file can't be used.
    pub fn connect_with(settings: Settings, access: &Access) -> Result<Arc<Self>, Error> {
        outside_runtime(|| Nats::start(settings, access)).map(|nats| Arc::new(Self(Backend::Nats(nats))))
    }

    /// Whether this node replicates by Raft, and not through NATS.
    #[must_use]
    pub fn is_raft(&self) -> bool {
        matches!(self.0, Backend::Raft(_))
    }

    fn nats(&self) -> Option<&Nats> {
        if let Backend::Nats(nats) = &self.0 { Some(nats) } else { None }
    }

    /// Returns the Raft backend, and fails on NATS. `action` completes "cannot …" in the error.
    fn require_raft(&self, action: &'static str) -> Result<&Embedded, Error> {
        let Backend::Raft(raft) = &self.0 else {
            let remedy = "move the cluster to Raft with `disruptor cluster migrate`";
            return Err(Error::Refused { action, reason: "the cluster runs on NATS".to_owned(), remedy });
        };
        Ok(raft)
    }

    /// Returns the settings of this node.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        match &self.0 {
            Backend::Raft(raft) => raft.settings(),
            Backend::Nats(nats) => nats.settings(),
        }
    }

    /// Waits briefly until the list of pipelines can be reached. On Raft, this also brings this node's copy
    /// of the list up to date. `action` completes "cannot …" in the error.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if too few nodes respond. On NATS, returns [`Error::Refused`] if the
    /// login or a certificate is the cause, and otherwise [`Error::Nats`].
    pub fn wait_for_connection(&self, action: &'static str) -> Result<(), Error> {
        match &self.0 {
            Backend::Raft(raft) => raft.refresh_list(action),
            Backend::Nats(nats) => nats.wait_for_connection(action),
        }
    }

    /// Reads the whole list of pipelines, or just the entry for the name in `only`.
    ///
    /// # Errors
    /// Fails like [`wait_for_connection`](Self::wait_for_connection), or with [`Error::NoRoom`].
    pub fn list(&self, only: Option<&str>) -> Result<List, Error> {
        match &self.0 {
            Backend::Raft(raft) => raft.list(only),
            Backend::Nats(nats) => nats.list(only),
        }
    }

    /// Stores `listing` under `name` in the list of pipelines, as a compare-and-swap. `slot` is the name's
    /// entry as the caller has read it. Returns false, and does nothing, if that entry has changed since.
    ///
    /// # Errors
    /// As [`list`](Self::list). After an error, the listing may still have been stored.
    pub fn put_listing(&self, name: &str, listing: &Listing, slot: &Slot) -> Result<bool, Error> {
        match &self.0 {
            Backend::Raft(raft) => raft.put_listing(name, listing, slot),
            Backend::Nats(nats) => nats.put_listing(name, listing, slot),
        }
    }

    /// Deletes the pipeline with this id on all nodes. A pipeline with the same name but another id is kept.
    ///
    /// # Errors
    /// As [`list`](Self::list). Repeating the call completes the deletion.
    pub fn put_tombstone(&self, name: &str, id: u64) -> Result<(), Error> {
        match &self.0 {
            Backend::Raft(raft) => raft.put_tombstone(name, id),
            Backend::Nats(nats) => nats.put_tombstone(name, id),
        }
    }

    /// Records that this node has brought its own stored copy of the pipelines into line with `list`.
    ///
    /// After a recovery on Raft, the list can be [authoritative](List::is_authoritative): it overrides the
    /// node's own copy. After this call, the list is no longer authoritative, until the next recovery.
    pub fn note_reconciled(&self, list: &List) {
        if let Backend::Raft(raft) = &self.0 {
            raft.note_reconciled(list);
        }
    }

    /// Waits up to `limit` for any node to change the list of pipelines. Returns whether it has changed.
    pub fn wait_for_declarations(&self, limit: Duration) -> bool {
        match &self.0 {
            Backend::Raft(raft) => raft.wait_for_list(limit),
            Backend::Nats(nats) => nats.wait_for_declarations(limit),
        }
    }

    /// On NATS, creates the log of a pipeline that is about to be declared. This checks early whether NATS
    /// has room for the log.
    ///
    /// # Errors
    /// Returns [`Error::NoRoom`] if NATS has no room, and otherwise as [`list`](Self::list).
    pub fn create_log(&self, pipeline: &str, id: u64) -> Result<(), Error> {
        self.nats().map_or(Ok(()), |nats| nats.create_log(pipeline, id))
    }

    /// On NATS, removes the log of a pipeline, if there is one.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    pub fn remove_log(&self, pipeline: &str, id: u64) -> Result<(), Error> {
        self.nats().map_or(Ok(()), |nats| nats.remove_log(pipeline, id))
    }

    /// Checks the cluster, and returns warnings for the operator.
    ///
    /// - On Raft, the warnings concern the peers, and `pipelines` is ignored.
    /// - On NATS, this first repairs the JetStream streams of the list of pipelines, and of each pipeline in
    ///   `pipelines`, given by name and id. It adds missing replicas, and raises a size limit of a pipeline's
    ///   log that is too low. The warnings describe the problems that remain.
    pub fn check_streams(&self, pipelines: &[(String, u64)]) -> Vec<String> {
        match &self.0 {
            Backend::Raft(raft) => raft.warnings(),
            Backend::Nats(nats) => nats.check_streams(pipelines),
        }
    }

    /// Responds to the [requests](Self::request) of other nodes, until the cluster is dropped. `respond` may
    /// block, and several calls may run at once. Every peer can send a request, and so can anyone who may
    /// publish to the cluster's subjects in NATS.
    ///
    /// # Errors
    /// Returns [`Error::Nats`] if the connection is closed for good.
    pub fn serve(&self, respond: impl Fn(&[u8]) -> Vec<u8> + Send + Sync + 'static) -> Result<(), Error> {
        match &self.0 {
            Backend::Raft(raft) => {
                raft.serve(Arc::new(respond));
                Ok(())
            }
            Backend::Nats(nats) => nats.serve(respond),
        }
    }

    /// Sends a request to the node with this name, and waits for its response. Returns `None` if no such node
    /// [serves](Self::serve) requests.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] or [`Error::Nats`] on timeout, or if NATS refuses a request that
    /// exceeds [`max_request_bytes`](Self::max_request_bytes). The node may still have received the request.
    pub fn request(&self, node: &str, request: Vec<u8>, timeout: Duration) -> Result<Option<Vec<u8>>, Error> {
        match &self.0 {
            Backend::Raft(raft) => raft.request(node, request, timeout),
            Backend::Nats(nats) => nats.request(node, request, timeout),
        }
    }

    /// Whether this node has no connection to the node with this name. On NATS, that is never known.
    #[must_use]
    pub fn has_lost(&self, node: &str) -> bool {
        matches!(&self.0, Backend::Raft(raft) if !raft.is_connected(node))
    }

    /// Whether this node runs on Raft, and has founded or joined a cluster there.
    #[doc(hidden)]
    #[must_use]
    pub fn has_joined_raft(&self) -> bool {
        matches!(&self.0, Backend::Raft(raft) if raft.has_joined())
    }

    /// On Raft, returns the names of the nodes to which this one has a connection.
    #[must_use]
    pub fn connected_nodes(&self) -> Vec<String> {
        if let Backend::Raft(raft) = &self.0 { raft.connected_nodes() } else { Vec::new() }
    }

    /// Returns the size that a request or a response should not exceed.
    #[must_use]
    pub fn max_request_bytes(&self) -> usize {
        // NATS has its own limit for messages. On Raft, the size is 1 MiB.
        self.nats().map_or(1 << 20, Nats::max_request_bytes)
    }

    /// Returns how many of a stream's events are committed, according to a leader that a majority confirms.
    /// A read that waits for these events is linearizable. The future needs no particular executor.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if no leader is confirmed within 2 s, and [`Error::Refused`] on NATS.
    pub fn read_index(
        &self,
        name: &str,
        id: u64,
    ) -> impl Future<Output = Result<Sequence, Error>> + Send + use<> {
        let reading = self.require_raft("read linearizably").map(|raft| raft.read_index(Key::new(name, id)));
        async move { reading?.await }
    }

    /// Checks that this node leads a stream. Call this before causing an effect outside the stream, such as a
    /// write to a file.
    ///
    /// Returns the time until which the caller may act without asking again. While events are being
    /// committed, this returns at once.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if no majority confirms this node as the leader within 2 s. On NATS,
    /// JetStream confirms the leader instead, and the error is [`Error::Nats`] if it doesn't respond.
    pub fn confirm_lead(&self, name: &str, id: u64) -> Result<Instant, Error> {
        match &self.0 {
            Backend::Raft(raft) => raft.confirm_lead(&Key::new(name, id)),
            Backend::Nats(nats) => {
                let lease = nats.leases.get(name, id)?;
                let read_last_record = async || Log::open(nats, name, id).await?.probe().await;
                nats.block_on(async || lease.confirm(read_last_record).await).map(Into::into)
            }
        }
    }

    /// On NATS, returns the [epoch](crate::replication::Status::epoch) of the last record in a stream's log.
    /// Returns `None` on Raft, and for a log that has lost its records.
    ///
    /// Each new leader begins a higher epoch. So if a leader's epoch is below the result, that leader has
    /// been replaced.
    ///
    /// # Errors
    /// Returns [`Error::Nats`] if JetStream doesn't respond, and [`Error::Deleted`] for a deleted stream.
    #[doc(hidden)]
    pub fn last_epoch(&self, name: &str, id: u64) -> Result<Option<u64>, Error> {
        let Backend::Nats(nats) = &self.0 else { return Ok(None) };
        nats.block_on(async || Log::open(nats, name, id).await?.last_epoch().await)
    }

    /// Like [`recover_without`](Self::recover_without), but finds the lost nodes itself.
    ///
    /// If any node is absent, the call first waits for it, until 10 s after this node last lost a connection
    /// (or started, if it never lost one). The nodes that are still absent then count as lost.
    ///
    /// # Errors
    /// As [`recover_without`](Self::recover_without).
    pub fn recover(&self) -> Result<Vec<Recovered>, Error> {
        self.require_raft("recover the cluster")?.recover(None)
    }

    /// Recovers after a majority of the nodes is lost for good. **Events that only the lost nodes had are
    /// dropped.**
    ///
    /// Each stream that has no leader continues from its best remaining replica. The recovery covers the list
    /// of pipelines, and the streams that this node replicates.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if a remaining node doesn't respond, if it is unclear which replica is
    /// best, or if the chosen replica can't lead. Repeating the call is harmless. Returns [`Error::Refused`]
    /// on NATS.
    pub fn recover_without(&self, lost: &[String]) -> Result<Vec<Recovered>, Error> {
        self.require_raft("recover the cluster")?.recover(Some(lost))
    }

    /// Returns what a recovery would do, and changes nothing. Without `lost`, it finds the lost nodes as
    /// [`recover`](Self::recover) does.
    ///
    /// # Errors
    /// As [`recover_without`](Self::recover_without).
    pub fn plan_recovery(&self, lost: Option<&[String]>) -> Result<RecoveryPlan, Error> {
        self.require_raft("recover the cluster")?.plan_recovery(lost)
    }

    /// Returns how this node can make its replica of a stream authoritative. On Raft, this waits up to 2 s
    /// for an election, and for silent nodes.
    #[doc(hidden)]
    #[must_use]
    pub fn plan_resolution(&self, name: &str, id: u64) -> Resolution {
        let Backend::Raft(raft) = &self.0 else { return Resolution::BeginHistory };
        raft.plan_resolution(&Key::new(name, id))
    }

    /// Removes a node that is lost for good from the voters, which makes the cluster smaller. Returns false
    /// if no voter has this name.
    ///
    /// The call removes the node from the voters of the list of pipelines. Each stream then removes it from
    /// its own voters, within seconds.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if the node is running or the list has no leader, and
    /// [`Error::Refused`] on NATS.
    pub fn remove_voter(&self, node: &str) -> Result<bool, Error> {
        self.require_raft("remove the server")?.remove_voter(node)
    }

    /// On Raft, returns the state of this node's replica of the list of pipelines.
    #[must_use]
    pub fn list_details(&self) -> Option<Details> {
        if let Backend::Raft(raft) = &self.0 { raft.list_details() } else { None }
    }

    /// On Raft, begins a check of this node's replica of the list of pipelines. The replica repairs itself if
    /// the check finds damage. Returns `None` on NATS, or while the replica is closed.
    ///
    /// Run the returned `Scrub` to check the stream that stores the list. The replica's other files are
    /// checked in the background.
    #[must_use]
    pub fn scrub_list(&self) -> Option<disruptor_engine::Scrub> {
        if let Backend::Raft(raft) = &self.0 { raft.scrub_list() } else { None }
    }

    /// Checks that the other nodes could continue if this one [left](Self::leave).
    ///
    /// # Errors
    /// On Raft, returns [`Error::Unavailable`] if too few of the other voters have working replicas, or if
    /// this node is still joining the cluster.
    pub fn check_leave(&self) -> Result<(), Error> {
        if let Backend::Raft(raft) = &self.0 { raft.check_leave() } else { Ok(()) }
    }

    /// On Raft, marks this node as leaving, and [checks](Self::check_leave) that the other nodes could
    /// continue without it. Other nodes count a marked node as gone when they check whether they may leave,
    /// so this call is safe even if several nodes leave at the same time.
    ///
    /// # Errors
    /// As [`check_leave`](Self::check_leave). The mark is then taken back, and the node stays.
    pub fn begin_leave(&self) -> Result<(), Error> {
        if let Backend::Raft(raft) = &self.0 { raft.begin_leave() } else { Ok(()) }
    }

    /// Gives up this node's vote on the list of pipelines, for good. Call this after each stream has been
    /// [left](Replication::leave). Returns false on timeout. On NATS, this does nothing, and returns true.
    #[must_use]
    pub fn leave(&self, limit: Duration) -> bool {
        if let Backend::Raft(raft) = &self.0 { raft.leave(limit) } else { true }
    }
}

impl Replication {
    /// Replicates the named stream into this directory. This node becomes the leader if no other node is.
    ///
    /// - `id` distinguishes the stream from an earlier stream with the same name. A replica of the earlier
    ///   stream is [moved aside](crate::replication::move_aside).
    /// - A stream that wasn't replicated before keeps its events if no other node has any.
    ///
    /// # Errors
    /// Returns [`Error::Thread`] if the OS can't start a thread. All other problems are reported in the
    /// [status](Self::status), while the node retries.
    pub fn start(
        cluster: &Arc<Cluster>,
        (name, id): (&str, u64),
        directory: &Path,
        options: Options,
        consistency: Consistency,
        host: impl Host,
    ) -> Result<Self, Error> {
        let started = match &cluster.0 {
            // Raft ignores `consistency`, because it always commits by a majority.
            Backend::Raft(raft) => raft.replicate(Key::new(name, id), directory, options, Box::new(host)),
            Backend::Nats(nats) => {
                let replica = ReplicaSettings {
                    name: name.to_owned(),
                    id,
                    directory: directory.to_owned(),
                    options,
                    consistency,
                };
                // The replica's thread gets a clone of `cluster`, which keeps the connection alive until the
                // replica's files are closed.
                nats::replicate(nats, Arc::<Cluster>::clone(cluster), replica, Box::new(host))?
            }
        };
        // The returned value uses the cluster's runtime, so it must keep the cluster alive.
        Ok(started.keeping(Arc::<Cluster>::clone(cluster)))
    }
}
