//! Tells a leader's stages whether they may act.
//!
//! The *log* is the pipeline's log in JetStream. It keeps a former leader from committing, but not from
//! writing a file or calling a webhook. A node takes over by appending a record. So a leader hasn't been
//! replaced while the log ends with one of its own records, and a stage acts only within a short time after
//! JetStream has shown that. This rests on clocks, and protects no event.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use disruptor_engine::lock;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::Error;

/// The leases of the streams that this node leads, by their names and ids.
#[derive(Debug, Default)]
pub(crate) struct Leases(Mutex<BTreeMap<(String, u64), Weak<Lease>>>);

impl Leases {
    /// Makes a new leader's lease available, until the leader drops it.
    pub(super) fn register(&self, name: &str, id: u64, lease: &Arc<Lease>) {
        let mut leases = lock(&self.0);
        leases.retain(|_, earlier| earlier.strong_count() > 0);
        leases.insert((name.to_owned(), id), Arc::downgrade(lease));
    }

    /// Returns the lease of a stream, or fails if this node doesn't lead the stream.
    pub(crate) fn get(&self, name: &str, id: u64) -> Result<Arc<Lease>, Error> {
        let lease = lock(&self.0).get(&(name.to_owned(), id)).and_then(Weak::upgrade);
        lease.ok_or_else(not_leading)
    }
}

/// One leader's right to cause effects outside its stream.
#[derive(Debug)]
pub(crate) struct Lease {
    /// How long a confirmation lasts.
    duration: Duration,
    /// `None` once the leader has stepped down.
    grant: watch::Sender<Option<Grant>>,
}

#[derive(Clone, Copy, Debug)]
struct Grant {
    /// The number of the last record that JetStream is known to have accepted from this leader.
    last_record: u64,
    end: Instant,
}

impl Lease {
    /// Returns the lease of a leader that has read the log up to `last_record`. It is expired at first,
    /// because the process may have been paused since the election.
    pub(super) fn new(last_record: u64, election_timeout: Duration) -> Self {
        let grant = Grant { last_record, end: Instant::now() };
        // Standbys take over after `election_timeout` of silence. Grant only half of that time, so that a
        // stage has the other half to finish its next step.
        Self { duration: election_timeout / 2, grant: watch::Sender::new(Some(grant)) }
    }

    /// Extends the lease, because the log ended with this leader's `record` at some moment after `since`.
    pub(super) fn renew(&self, record: u64, since: Instant) {
        self.grant.send_modify(|grant| {
            if let Some(grant) = grant {
                grant.last_record = grant.last_record.max(record);
                grant.end = grant.end.max(since + self.duration);
            }
        });
    }

    /// Ends the lease for good.
    pub(super) fn give_up(&self) {
        self.grant.send_replace(None);
    }

    /// Returns the time until which this leader may act.
    ///
    /// If that time has passed, this calls `read_last_record` to ask JetStream for the number of the log's last
    /// record, and fails unless that record is this leader's. Each accepted record renews the lease too, so
    /// only an idle or a former leader has to ask.
    pub(crate) async fn confirm(
        &self,
        read_last_record: impl AsyncFnOnce() -> Result<u64, Error>,
    ) -> Result<Instant, Error> {
        let before = self.grant()?;
        let asked_at = Instant::now();
        if asked_at < before.end {
            return Ok(before.end);
        }
        let last_record = read_last_record().await?;
        if last_record < before.last_record {
            return Err(refusal("NATS has lost records of the pipeline's log"));
        }
        // The last record may be this leader's own, whose acknowledgement is still on its way.
        let mut grants = self.grant.subscribe();
        let acknowledged = grants.wait_for(|grant| grant.is_none_or(|it| it.last_record >= last_record));
        if timeout(self.duration, acknowledged).await.is_err() {
            return Err(refusal("another server may have taken over the pipeline"));
        }
        self.renew(last_record, asked_at);
        Ok(self.grant()?.end)
    }

    fn grant(&self) -> Result<Grant, Error> {
        self.grant.borrow().ok_or_else(not_leading)
    }
}

fn not_leading() -> Error {
    refusal("this server no longer leads the pipeline")
}

fn refusal(reason: &str) -> Error {
    Error::Unavailable { action: "act as the leader", reason: reason.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

    async fn confirm(lease: &Lease, last_record: u64) -> Result<Instant, String> {
        lease.confirm(async || Ok(last_record)).await.map_err(|error| error.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_log_that_ends_with_the_leaders_record_renews_the_lease() {
        let lease = Lease::new(7, ELECTION_TIMEOUT);
        assert!(confirm(&lease, 8).await.expect_err("a takeover").contains("taken over"));
        assert!(confirm(&lease, 6).await.expect_err("a loss").contains("lost records"));
        let end = Instant::now() + ELECTION_TIMEOUT / 2;
        assert_eq!(confirm(&lease, 7).await, Ok(end));
        assert_eq!(lease.confirm(async || unreachable!("the lease is valid")).await.ok(), Some(end));
        lease.give_up();
        lease.renew(8, Instant::now());
        assert!(confirm(&lease, 8).await.expect_err("a handover").contains("no longer leads"));
    }

    #[tokio::test(start_paused = true)]
    async fn an_acknowledgement_from_before_a_pause_renews_nothing() {
        let lease = Lease::new(7, ELECTION_TIMEOUT);
        let sent_at = Instant::now();
        tokio::time::sleep(ELECTION_TIMEOUT).await;
        lease.renew(8, sent_at);
        assert!(confirm(&lease, 9).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_waits_for_the_acknowledgement_of_its_last_record() {
        let lease = Lease::new(7, ELECTION_TIMEOUT);
        let acknowledge = async {
            tokio::time::sleep(ELECTION_TIMEOUT / 10).await;
            lease.renew(8, Instant::now());
        };
        let (confirmed, ()) = tokio::join!(confirm(&lease, 8), acknowledge);
        assert!(confirmed.is_ok(), "{confirmed:?}");
    }
}
