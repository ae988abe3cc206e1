//! What the server can do with a service whose types it doesn't know.

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_engine::{Stream, WaitStrategy};
use disruptor_runtime::{Monitor, Sequence};
use disruptor_service::__private::{Hello, RenewLease, WriteJson};
use disruptor_service::{
    CallError, Caller, Channels, Declaration, Error, Failure, FailureKind, Isolation, Partition, Phase,
    Service, StageInfo, Status,
};
use disruptor_topology::Topology;
use futures_util::future::BoxFuture;

use super::answers::{Answers, Payer};
use super::calls::Calls;
use super::contract::ClientSchemas;
use super::reply::{RequestError, Responding};

pub(crate) type Connecting<'a> = BoxFuture<'a, Result<Box<dyn Calls>, CallError>>;

/// Completes at the service's next progress or change of phase.
pub(crate) type Changed = BoxFuture<'static, ()>;

/// What a query waits for, and for how long.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueryLimits {
    pub(crate) after: Sequence,
    pub(crate) timeout: Duration,
    /// When the request made its first attempt.
    pub(crate) arrived: Instant,
}

/// What an operator can tell a service to do. `Display` describes the completed action, for the
/// server's log.
#[derive(Clone, Debug, derive_more::Display)]
pub(crate) enum Action {
    #[display("skipped sequence {_0}")]
    Skip(Sequence),
    #[display("accepted the divergence at sequence {_0}")]
    AcceptDivergence(Sequence),
    #[display("restarted the service")]
    Restart,
    #[display("took a snapshot")]
    Snapshot,
    #[display("upgraded the service to version {_0}")]
    Upgrade(u32),
    #[display("resumed the channel to `{}`", _0.escape_debug())]
    ResumeChannel(String),
}

pub(super) trait HasService {
    fn service(&self) -> &Service<impl Declaration>;
}

/// Declares [`Forwarded`], and implements each method by calling its namesake.
macro_rules! forwarded {
    ($($(#[$doc:meta])* fn $name:ident(&self $(, $argument:ident: $type:ty)*) $(-> $result:ty)?;)*) => {
        /// The methods of [`Service`] that a [`Backend`] has unchanged.
        pub(crate) trait Forwarded {
            $($(#[$doc])* fn $name(&self $(, $argument: $type)*) $(-> $result)?;)*
        }

        impl<T: HasService> Forwarded for T {
            $(fn $name(&self $(, $argument: $type)*) $(-> $result)? {
                self.service().$name($($argument),*)
            })*
        }
    };
}

forwarded! {
    fn attach(&self, log: Stream, outputs: Stream) -> Result<(), Error>;
    fn isolate(&self, isolation: Arc<dyn Isolation>);
    fn require_lease(&self, renew: Option<RenewLease>);
    fn place(&self, cores: Vec<usize>, wait: Option<WaitStrategy>) -> Result<(), Error>;
    fn set_voters(&self, own_name: &str, names: Vec<String>);
    fn unrecorded_build(&self, own_name: &str) -> Option<Vec<u8>>;
    fn note_build(&self, voter: &str, build: &[u8]);
    fn partition(&self) -> Option<Partition>;
    fn may_lead(&self) -> bool;
    fn lead(&self);
    fn detach(&self);
    fn phase(&self) -> (Phase, Option<FailureKind>);
    fn status(&self) -> Status;
    fn monitor(&self) -> Option<Monitor>;
    /// Stops the grace periods of the sessions, because their clients can't connect any more.
    fn hold_sessions(&self);
    /// Makes blocking requests wait for the service's first start, instead of failing.
    fn expect_start(&self);
    /// Handles a request of a channel from a service on another server, and returns the response. It blocks
    /// for a few seconds at most.
    fn receive(&self, request: &[u8]) -> Vec<u8>;
    /// Returns the names of the services to which this one sends messages.
    fn receivers(&self) -> Vec<String>;
    /// Pauses the channels for a backup.
    fn hold_channels(&self, log: &Stream);
    /// Ends the pause of `hold_channels`. Returns true if no entry of a channel has entered the log within
    /// the sequences `held`.
    fn release_channels(&self, log: &Stream, held: Range<Sequence>) -> Result<bool, Failure>;
}

/// A served service with its types erased.
pub(crate) trait Backend: Forwarded + fmt::Debug + Send + Sync {
    fn topology(&self) -> &'static Topology;
    fn stage_infos(&self) -> &'static [StageInfo];
    /// Answers the calls in flight, and writes a snapshot.
    fn stop(&self);
    /// Replays the log in this directory, and prints the result.
    fn replay(&self, log: PathBuf, outputs: PathBuf, state_at: Option<Sequence>) -> ExitCode;
    /// Blocks until the action is complete.
    fn operate(&self, action: Action) -> Result<(), Error>;
    /// Tries once to append a call to the log, without blocking. The returned future has no timeout.
    fn call(
        &self,
        body: &[u8],
        id: Option<&str>,
        caller: Option<&Caller>,
        arrived: Instant,
    ) -> Result<Responding, RequestError>;
    fn has_partition_key(&self) -> bool;
    /// Returns the hash of the key of a call.
    fn hash_key(&self, body: &[u8]) -> Result<u32, RequestError>;
    /// Returns the likely size of the next reply to a call.
    fn expected_reply_bytes(&self) -> usize;
    /// Opens a client's connection, once the calls of its earlier connection are processed or lost.
    fn connect(&self, hello: Hello) -> Connecting<'_>;
    /// Returns the `types` of a welcome.
    fn call_types(&self) -> &[u8];
    /// Returns the schemas of the types that clients see.
    fn client_schemas(&self) -> ClientSchemas;
    /// Returns the function that writes an output event as JSON, if the service's contract has one.
    fn output_as_json(&self) -> Option<WriteJson>;
    /// Adds the service to `channels` under this name, so that it can exchange messages with the others.
    fn add_to(&self, channels: Channels, name: &str) -> Channels;
    /// Returns a future for the service's next progress. Call this before the attempt that may have to be
    /// repeated.
    fn changed(&self) -> Changed;
    fn query_names(&self) -> Vec<String>;
    /// Starts the query with this name, or an unnamed one, for as many of `bodies` as fit into one round.
    /// Fails at once if there is no such query, if a body can't be parsed, or if a recovery would delay the
    /// answers.
    fn query(
        &self,
        name: Option<&str>,
        bodies: &[&[u8]],
        caller: Option<&Caller>,
        limits: QueryLimits,
        payer: Payer<'_>,
    ) -> Result<Responding<Answers>, RequestError>;
}
