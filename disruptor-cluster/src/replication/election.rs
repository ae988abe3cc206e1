//! Before a node claims leadership in the log, it polls the other replicas for their histories.

use std::time::Duration;

use disruptor_engine::Sequence;
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::talk::{self, Talk};
use super::term::{Ballot, History, MIN_QUORUM_VOTERS, majority};

/// A replica's response to a poll.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Standing {
    pub(super) node: String,
    /// The last term that it has accepted.
    pub(super) ballot: Ballot,
    pub(super) epoch: u64,
    pub(super) history: History,
    /// Whether it could take over.
    pub(super) can_lead: bool,
    /// Whether the log continues this replica's history.
    pub(super) is_attached: bool,
}

impl Standing {
    pub(super) fn end(&self) -> Sequence {
        self.history.end
    }

    fn is_blank(&self) -> bool {
        self.epoch == 0 && self.history == History::default()
    }
}

/// A node that wants to lead.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) own: Standing,
    pub(super) voters: Vec<String>,
    /// A node whose process has exited. The poll doesn't wait for that node's response.
    pub(super) exited: Option<String>,
    pub(super) is_quorum: bool,
    /// Whether this node still lets a replica with more events take over first. It stops doing so after a
    /// while, because that replica may never succeed.
    pub(super) is_patient: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Stand,
    /// Another replica has more events, and will stand for election.
    Defer,
    /// Without these nodes, an acknowledged event might be lost.
    Missing(Vec<String>),
}

impl Candidate {
    /// Whether every acknowledged event is on the disks of a majority.
    pub(super) fn has_quorum(&self) -> bool {
        self.is_quorum && self.voters.len() >= MIN_QUORUM_VOTERS
    }

    /// Collects responses from the other replicas until the result of the poll is certain or `timeout` has
    /// passed.
    pub(super) async fn poll(&self, talk: &Talk, timeout: Duration) -> Vec<Standing> {
        let mut responses: Vec<Standing> = Vec::new();
        let collect = async {
            let mut inbox = talk.poll().await?;
            while !self.is_decided(&responses) {
                // NATS itself responds, with a status, if nobody listens.
                let message = inbox.next().await.filter(|message| message.status.is_none())?;
                responses.extend(talk::decode(&message).filter(|it: &Standing| it.node != self.own.node));
            }
            Some(())
        };
        // Replicas that haven't responded by the timeout count as absent.
        let _ = tokio::time::timeout(timeout, collect).await;
        responses
    }

    fn is_decided(&self, responses: &[Standing]) -> bool {
        let is_settled = |node: &String| {
            *node == self.own.node
                || self.exited.as_ref() == Some(node)
                || responses.iter().any(|it| it.node == *node)
        };
        // A replica that is empty or detached from the log may have an outdated list of voters, so it can't
        // end the poll early.
        let is_informed = self.own.is_attached && !self.own.is_blank();
        is_informed
            && (self.voters.iter().all(is_settled)
                || self.has_quorum() && self.judge(responses) == Verdict::Stand)
    }

    pub(super) fn judge(&self, responses: &[Standing]) -> Verdict {
        let own = &self.own;
        let is_better = |it: &Standing| (it.history, it.is_attached) > (own.history, own.is_attached);
        let has_better = responses.iter().any(|it| it.can_lead && is_better(it));
        let is_overruled = responses.iter().any(|it| it.ballot.generation > own.ballot.generation);
        if is_overruled
            || has_better && self.is_patient
            || own.is_blank() && responses.iter().any(|it| it.end() > 0)
        {
            return Verdict::Defer;
        }
        let needed = match (self.has_quorum(), own.is_attached) {
            (true, _) => majority(self.voters.len()),
            (false, true) => 0,
            (false, false) => self.voters.len(),
        };
        let agrees = |node: &&String| {
            **node == own.node || responses.iter().any(|it| it.node == **node && it.history <= own.history)
        };
        let missing: Vec<_> = self.voters.iter().filter(|node| !agrees(node)).cloned().collect();
        if self.voters.len() - missing.len() >= needed {
            Verdict::Stand
        } else if has_better {
            Verdict::Defer
        } else {
            Verdict::Missing(missing)
        }
    }

    /// Returns the voters of the new term. With fewer than three voters, no quorum is required, and voters
    /// that didn't respond to the poll are dropped.
    pub(super) fn next_voters(&self, responses: &[Standing]) -> Vec<String> {
        if self.voters.len() >= MIN_QUORUM_VOTERS {
            return self.voters.clone();
        }
        let is_present = |node: &&String| responses.iter().any(|it| it.node == **node && it.is_attached);
        self.voters.iter().filter(is_present).chain([&self.own.node]).cloned().collect()
    }
}

/// Responds to polls, even while the node's own thread is waiting for a poll or for its disk.
pub(super) async fn respond(talk: Talk, mut standing: watch::Receiver<Standing>) -> Option<()> {
    // A replica subscribes to polls only once it has a history. A poll for a new pipeline therefore has no
    // subscribers, and the leader is elected without waiting for a timeout.
    standing.wait_for(|standing| !standing.is_blank()).await.ok()?;
    let mut polls = talk.hear_polls().await.ok()?;
    loop {
        if let Some(to) = polls.next().await?.reply {
            let response = talk::encode(&*standing.borrow());
            talk.respond(to, response.into()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn standing(node: &str, epoch: u64, end: Sequence) -> Standing {
        let ballot = Ballot { generation: 0, epoch };
        let history = History { ballot, end };
        Standing { node: node.into(), ballot, epoch, history, can_lead: true, is_attached: true }
    }

    fn candidate(own: Standing, voters: &[&str]) -> Candidate {
        let voters = voters.iter().map(|&node| node.to_owned()).collect();
        Candidate { own, voters, exited: None, is_quorum: true, is_patient: false }
    }

    #[test]
    fn three_voters_need_a_majority_that_has_no_more_than_the_candidate() {
        let b = candidate(standing("b", 2, 10), &["a", "b", "c"]);
        assert_eq!(b.judge(&[]), Verdict::Missing(vec!["a".into(), "c".into()]));
        assert_eq!(b.judge(&[standing("d", 2, 10)]), Verdict::Missing(vec!["a".into(), "c".into()]));
        assert_eq!(b.judge(&[standing("c", 2, 10)]), Verdict::Stand);
        assert_eq!(b.judge(&[standing("c", 1, 99)]), Verdict::Stand, "a later term outranks more events");
        assert_eq!(b.judge(&[standing("c", 2, 11)]), Verdict::Defer);
        let both = [standing("a", 2, 11), standing("c", 2, 10)];
        assert_eq!(b.judge(&both), Verdict::Stand);
        assert_eq!(Candidate { is_patient: true, ..b }.judge(&both), Verdict::Defer);
    }

    #[test]
    fn a_poll_does_not_wait_for_an_exited_leader_and_does_not_count_it() {
        let (b, ahead) = (candidate(standing("b", 2, 10), &["a", "b", "c"]), [standing("c", 2, 11)]);
        assert!(!b.is_decided(&ahead));
        let b = Candidate { exited: Some("a".into()), ..b };
        assert_eq!((b.is_decided(&ahead), b.judge(&ahead)), (true, Verdict::Defer));
        assert_eq!(
            (b.is_decided(&[]), b.judge(&[])),
            (false, Verdict::Missing(vec!["a".into(), "c".into()]))
        );
    }

    #[test]
    fn one_of_two_voters_goes_on_alone_only_while_the_log_vouches_for_it() {
        let b = candidate(standing("b", 2, 10), &["a", "b"]);
        assert_eq!((b.judge(&[]), b.next_voters(&[])), (Verdict::Stand, vec!["b".into()]));
        let b = candidate(Standing { is_attached: false, ..b.own }, &["a", "b"]);
        assert_eq!(b.judge(&[]), Verdict::Missing(vec!["a".into()]));
        assert_eq!(b.judge(&[standing("a", 2, 9)]), Verdict::Stand);
    }

    #[test]
    fn an_empty_replica_never_begins_a_history_beside_one_with_events() {
        let stuck = Standing { can_lead: false, ..standing("a", 1, 5) };
        assert_eq!(candidate(standing("d", 0, 0), &[]).judge(&[stuck]), Verdict::Defer);
    }
}
