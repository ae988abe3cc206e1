//! What replication needs from the application.

use disruptor_engine::Stream;

/// The application that uses a replicated stream.
pub trait Host: Send + 'static {
    /// Called with the opened stream, while this node is still a standby. It is called again after each
    /// [`release`](Self::release). For a replica that a cluster on NATS wrote, it isn't called until the
    /// cluster has settled which of the replica's events are committed.
    fn follow(&mut self, stream: Stream);

    /// Called once the replica has not only its events, but also the matching [notes](Stream::save_note) and
    /// saved states of consumers. A new replica has to fetch those first. The call happens once after each
    /// [`follow`](Self::follow), and before [`lead`](Self::lead).
    fn restored(&mut self) {}

    /// Called when this node has won an election, before [`readiness`](Self::readiness) decides whether it
    /// accepts events. It may block briefly, to learn what that decision needs.
    fn elected(&mut self) {}

    /// Called when this node becomes the leader. At this point, all events from earlier leaders are
    /// committed, publishing is possible, and stages can start.
    fn lead(&mut self);

    /// Must drop every handle of the stream, because its files are about to change or the node is stopping.
    fn release(&mut self);

    /// Returns the reason why the application can't use the stream, if any. While there is a problem, the
    /// node doesn't lead, and it offers the stream to the application again after a delay.
    fn problem(&self) -> Option<String> {
        None
    }

    /// Returns whether the application could serve as the leader now. Unlike a [`problem`](Self::problem),
    /// the result doesn't interrupt replication. This is called after each batch of events, so it must be
    /// cheap.
    fn readiness(&self) -> Readiness {
        Readiness::Ready
    }

    /// Whether the application has all the data that it keeps outside the stream. Like
    /// [`readiness`](Self::readiness), this must be cheap.
    ///
    /// A new replica becomes a [voter](super::Details::voters) only once this is true. Otherwise it could
    /// replace the last voter that has the data.
    fn is_complete(&self) -> bool {
        true
    }

    /// Whether some node is known to have events of this stream. If so, an empty replica that finds the
    /// replicated log empty waits for that node, instead of starting the stream again from nothing.
    fn expects_events(&self) -> bool {
        false
    }

    /// Receives a line for the application's log: a change of role or of voters, or events that were moved
    /// aside.
    fn log(&mut self, _line: &str) {}
}

/// Whether a [`Host`] could serve as the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Readiness {
    /// The host could serve immediately.
    Ready,
    /// The host can't serve now, for the given reason. Its node leads only while no other node is ready.
    NotReady(String),
    /// The host would give wrong results, for the given reason. Its node doesn't serve as the leader.
    Barred(String),
}

impl Readiness {
    /// Returns why the host isn't ready.
    #[must_use]
    pub fn reason(self) -> Option<String> {
        match self {
            Self::Ready => None,
            Self::NotReady(reason) | Self::Barred(reason) => Some(reason),
        }
    }
}
