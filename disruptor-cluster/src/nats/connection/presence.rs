//! Detects that another node's process has exited, without waiting for a timeout.
//!
//! When a process exits, the kernel closes its connection, and NATS removes its subscriptions. From then on,
//! NATS itself responds to a ping for that node with the status "no responders". A machine that loses power
//! closes no connections, so only the lease detects that failure.
//!
//! The result is a hint. A node that is reconnecting to NATS can be mistaken for a node that has exited.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use async_nats::connection::State;
use async_nats::{Client, StatusCode};
use bytes::Bytes;
use disruptor_engine::lock;
use futures_util::StreamExt;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use crate::Settings;

/// How often a watched node is pinged.
const PING_INTERVAL: Duration = Duration::from_millis(40);

/// How long a node must be absent before it counts as exited. A node whose NATS server has failed needs this
/// time to connect to another server.
const MIN_ABSENCE: Duration = Duration::from_millis(30);

/// Responds to other nodes' pings, and pings the nodes that are being watched.
#[derive(Debug)]
pub(crate) struct Presence {
    client: Client,
    runtime: Handle,
    cluster: String,
    lease: Duration,
    /// All streams share one watch for each node.
    watches: Mutex<HashMap<String, Weak<watch::Receiver<bool>>>>,
}

/// Reports whether a node has exited. The node is pinged for as long as one of these values exists.
#[derive(Debug)]
pub(crate) struct ExitWatch {
    pub(crate) node: String,
    has_exited: watch::Receiver<bool>,
    /// Keeps the node's entry in `Presence::watches` valid, so that later watches share the same pings.
    _shared: Arc<watch::Receiver<bool>>,
}

impl ExitWatch {
    pub(crate) fn has_exited(&self) -> bool {
        *self.has_exited.borrow()
    }

    /// Waits until [`has_exited`](Self::has_exited) changes.
    pub(crate) async fn changed(&mut self) {
        if self.has_exited.changed().await.is_err() {
            // The task that pings has ended, so the value can't change any more.
            std::future::pending().await
        }
    }
}

impl Presence {
    /// Starts the task that responds to the pings for this node. No other node is pinged until it is watched.
    pub(crate) fn start(client: &Client, runtime: &Handle, settings: &Settings) -> Self {
        let presence = Self {
            client: client.clone(),
            runtime: runtime.clone(),
            cluster: settings.cluster.clone(),
            lease: settings.lease,
            watches: Mutex::default(),
        };
        runtime.spawn(respond(client.clone(), presence.subject(&settings.node)));
        presence
    }

    fn subject(&self, node: &str) -> String {
        format!("disruptor.{}.{node}.node-ping", self.cluster)
    }

    /// Returns a watch for a node's exit. All watches of one node share one task that pings it.
    pub(crate) fn watch(&self, node: &str) -> ExitWatch {
        let mut watches = lock(&self.watches);
        // Forget the nodes that nobody watches any more.
        watches.retain(|_, watch| watch.strong_count() > 0);
        let shared = watches.get(node).and_then(Weak::upgrade).unwrap_or_else(|| {
            let (sender, receiver) = watch::channel(false);
            self.runtime.spawn(ping(self.client.clone(), self.subject(node), self.lease, sender));
            Arc::new(receiver)
        });
        watches.insert(node.to_owned(), Arc::downgrade(&shared));
        ExitWatch { node: node.to_owned(), has_exited: watch::Receiver::clone(&shared), _shared: shared }
    }
}

/// Responds to the pings for this node. Returns `None` once the client is closed.
async fn respond(client: Client, subject: String) -> Option<()> {
    let mut pings = client.subscribe(subject).await.ok()?;
    loop {
        if let Some(to) = pings.next().await?.reply {
            client.publish(to, Bytes::new()).await.ok()?;
        }
    }
}

/// Keeps pinging a node on `subject`, and publishes in `exited` whether that node has exited. `Evidence::add`
/// decides that from the responses and from `lease`, the duration of a leader's lease.
///
/// Returns `Some` once `exited` has no receivers, or `None` if the NATS client closes first.
async fn ping(client: Client, subject: String, lease: Duration, exited: watch::Sender<bool>) -> Option<()> {
    let inbox = client.new_inbox();
    let statistics = client.statistics();
    let mut responses = client.subscribe(inbox.clone()).await.ok()?;
    let mut ticks = tokio::time::interval(PING_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut evidence = Evidence::default();
    while !exited.is_closed() {
        tokio::select! {
            biased;
            response = responses.next() => {
                let is_absent = response?.status == Some(StatusCode::NO_RESPONDERS);
                // Relaxed: the counter guards no other data.
                let connection = statistics.connects.load(Ordering::Relaxed);
                let has_exited = evidence.add(is_absent, connection, lease, Instant::now());
                exited.send_if_modified(|published| {
                    let has_changed = *published != has_exited;
                    *published = has_exited;
                    has_changed
                });
            }
            // Ping only while connected, because a disconnected client would queue the pings.
            _ = ticks.tick() => if client.connection_state() == State::Connected {
                client.publish_with_reply(subject.clone(), inbox.clone(), Bytes::new()).await.ok()?;
            },
        }
    }
    Some(())
}

/// What the responses to pings have shown.
#[derive(Debug, Default)]
struct Evidence {
    /// The NATS connection, by number, on which this node last got a response from the other node.
    seen_on: Option<u64>,
    absent_since: Option<Instant>,
}

impl Evidence {
    /// Adds the response to a ping, and returns whether the pinged node counts as exited. `is_absent` means
    /// that NATS has responded with "no responders". `connection` numbers this node's connections to NATS.
    fn add(&mut self, is_absent: bool, connection: u64, lease: Duration, now: Instant) -> bool {
        if !is_absent {
            *self = Self { seen_on: Some(connection), absent_since: None };
            return false;
        }
        let absent_since = *self.absent_since.get_or_insert(now);
        let absence = now - absent_since;
        // An absence counts only if the pinged node has responded since this node last connected to NATS.
        // Otherwise the pinged node may just be reconnecting too, or may run an older release that never
        // responds to pings.
        let was_seen_on_this_connection = self.seen_on == Some(connection);
        // An absence shorter than `MIN_ABSENCE` may be a switch to another NATS server. One as long as
        // `lease` no longer counts, because the node may have restarted with a release that ignores pings.
        was_seen_on_this_connection && (MIN_ABSENCE..lease).contains(&absence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict after each response. Each response consists of whether the node is absent, and the
    /// number of the connection.
    fn verdicts<const N: usize>(responses: [(bool, u64); N]) -> [bool; N] {
        let mut evidence = Evidence::default();
        let mut now = Instant::now();
        responses.map(|(is_absent, connection)| {
            now += PING_INTERVAL;
            evidence.add(is_absent, connection, PING_INTERVAL * 3, now)
        })
    }

    #[test]
    fn a_node_counts_as_exited_from_its_second_absence_until_the_lease_has_passed() {
        let responses = [(false, 1), (true, 1), (true, 1), (true, 1), (true, 1)];
        assert_eq!(verdicts(responses), [false, false, true, true, false]);
    }

    #[test]
    fn reconnects_and_earlier_versions_are_not_mistaken_for_an_exit() {
        assert_eq!(verdicts([(false, 1), (true, 1), (false, 1), (true, 1)]), [false; 4]);
        assert_eq!(verdicts([(false, 1), (true, 2), (true, 2)]), [false; 3]);
        assert_eq!(verdicts([(true, 1); 3]), [false; 3]);
    }
}
