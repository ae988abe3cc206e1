//! The errors of calls, queries and the operator's commands.

use disruptor_engine::PublishError;
use disruptor_journal::Sequence;

use super::failure::Failure;

/// Why a call or a query has no answer. [`may_be_applied`](Self::may_be_applied) says whether the call could
/// still change the state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The call was written to the log, but the deadline passed before the reply arrived.
    #[error("no reply arrived before the deadline: retry with the same id, which is safe")]
    Timeout,
    /// The service stopped, or the log's disk failed, while the call was in flight.
    #[error("the call was interrupted, so retry it with the same id: {reason}")]
    Interrupted {
        /// What interrupted the call.
        reason: String,
    },
    /// The service was still replaying its log when the deadline passed.
    #[error("the service is still replaying its log: retry later")]
    Recovering,
    /// The service had the maximum number of calls in flight for the whole time until the deadline.
    #[error("the service has too many calls in flight: retry later")]
    Busy,
    /// This replica is a standby.
    #[error("this replica is a standby: send calls to the leader")]
    NotLeader,
    /// The service had already failed.
    #[error(transparent)]
    Failed(Failure),
    /// The service isn't running.
    #[error("the service isn't running")]
    Closed,
    /// The id belongs to an earlier call with a different input, or of another caller.
    #[error(
        "the id belongs to the call at sequence {sequence}, which was accepted with a different input or \
         caller: to retry that call, send its input; use a new id only for an additional call"
    )]
    IdReused {
        /// The sequence of the earlier call.
        sequence: Sequence,
    },
    /// The id belongs to a call that the operator has skipped, or that the service has refused.
    #[error("this call was skipped at sequence {sequence}: use a new id to send it again")]
    Skipped {
        /// The sequence of the skipped call.
        sequence: Sequence,
    },
    /// The id belongs to an earlier call. That call was applied, but its stored reply can't be read.
    #[error("the call was applied at sequence {sequence}, but its stored reply is unavailable: {reason}")]
    ReplyUnavailable {
        /// The sequence of the earlier call.
        sequence: Sequence,
        /// Why the reply is unavailable.
        reason: String,
    },
    /// The request can't be sent in this form.
    #[error("{reason}")]
    Invalid {
        /// What is wrong, and how to fix it.
        reason: String,
    },
    /// The log rejected the input, for example because the input is too large or the disk is full.
    #[error(transparent)]
    Publish(PublishError),
    /// The call's session is over, so the call has no effect.
    #[error("the session is closed: open a new one")]
    SessionClosed,
    /// The service or the user has the maximum number of sessions.
    #[error("another session would exceed the limit of {limit}: close one first")]
    TooManySessions {
        /// The limit of the service, or that of one user.
        limit: usize,
    },
    /// The query's closure panicked. The state is unchanged, and the service keeps running.
    #[error("the query {reason}")]
    QueryPanicked {
        /// The word "panicked", and the panic message.
        reason: String,
    },
    /// A channel has its [maximum backlog](crate::Builder::max_backlog), and its messages don't flow.
    #[error("too many messages wait for the service `{target}`, so retry later: {reason}")]
    ChannelFull {
        /// The channel's target.
        target: String,
        /// Why the messages wait.
        reason: String,
    },
    /// A client that connects has a reply to a call that the log lacks.
    #[error(
        "the service lacks the call that it has answered at sequence {sequence}: it was restored or emptied, \
         or the credential now names another caller"
    )]
    HistoryLost {
        /// The sequence in that reply.
        sequence: Sequence,
    },
}

impl CallError {
    /// Returns true if the call has changed the state, or may still change it. Such a call is safe to retry
    /// only with its [id](crate::Request::id).
    #[must_use]
    pub fn may_be_applied(&self) -> bool {
        matches!(self, Self::Timeout | Self::Interrupted { .. } | Self::ReplyUnavailable { .. })
    }

    pub(crate) fn interrupted(reason: impl ToString) -> Self {
        Self::Interrupted { reason: reason.to_string() }
    }

    /// For a retry whose first call is no longer in the log.
    pub(crate) fn removed_input(sequence: Sequence) -> Self {
        let reason = "retention has removed its input, so this call can't be compared with it".to_owned();
        Self::ReplyUnavailable { sequence, reason }
    }

    /// For a call that a disk failure has removed from the log before its commit.
    pub(crate) fn lost() -> Self {
        Self::interrupted("the log's disk failed")
    }
}

impl From<PublishError> for CallError {
    fn from(error: PublishError) -> Self {
        match error {
            PublishError::Full => Self::Busy,
            PublishError::Standby => Self::NotLeader,
            PublishError::Closed => Self::Closed,
            PublishError::KeyReused { sequence } => Self::IdReused { sequence },
            other => Self::Publish(other),
        }
    }
}

/// Why a service can't start, or can't carry out an operator's command.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The log or the output stream can't be opened.
    #[error(transparent)]
    Stream(#[from] disruptor_engine::Error),
    /// The service has failed.
    #[error(transparent)]
    Failed(#[from] Failure),
    /// The service can't accept the command now, or didn't finish it before the timeout.
    #[error(transparent)]
    Unavailable(#[from] CallError),
    /// The command doesn't apply to the service's current state.
    #[error("{reason}")]
    Rejected {
        /// Why the command doesn't apply.
        reason: String,
    },
}
