//! Begins a group's log, once only.
//!
//! The list of pipelines is founded when all peers respond and none has a log. Any other group is founded by an
//! entry in that list, so replicas that have lost their logs can't begin a second history.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::replica::{Order, Replica};
use crate::raft::formats::message::{Past, Standing};
use crate::raft::formats::types::{History, Key, Member, ReplicaId};
use crate::raft::storage::store::Repair;

/// How long a new group waits for nodes that are connected, but haven't opened their replicas.
const PATIENCE: Duration = Duration::from_secs(1);

/// A node that could found a cluster alone first gives the nodes of an existing one time to dial it.
const DIAL_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Founding {
    history: History,
    voters: BTreeMap<ReplicaId, Member>,
}

/// What is known about the nodes, counting this one.
#[derive(Clone, Copy)]
struct Census {
    /// How many nodes there are, and how many of them must be founders of an empty group.
    all: usize,
    needed: usize,
    connected: usize,
    /// How many the settings name.
    named: usize,
    expects_events: bool,
    waited: Duration,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// This replica begins alone with its stream, which the others then copy.
    Alone,
    /// All replicas that respond begin as voters.
    Together,
    Wait,
    /// This many more nodes must respond.
    Lacks(usize),
}

fn decide(key: &Key, own: &Standing, others: &[Standing], census: Census) -> Step {
    let (present, all) = (others.len() + 1, || others.iter().chain([own]));
    let best = all().max_by_key(|it| (it.past, it.committed, key.rank(it.member.disk))).unwrap_or(own);
    let needed = match best.past {
        Past::Local => 1,
        // Any node may have the only copy of an acknowledged event.
        Past::Nats(_) => census.all.max(census.named),
        Past::Raft(_) => census.all,
        Past::Nothing if census.expects_events => return Step::Lacks(census.all.saturating_sub(present)),
        Past::Nothing => census.needed,
    };
    let is_best = best.replica == own.replica;
    match best.past {
        _ if present < needed => Step::Lacks(needed - present),
        Past::Nothing if is_best && (present >= census.connected || census.waited >= PATIENCE) => {
            Step::Together
        }
        Past::Local | Past::Nats(_) | Past::Raft(_) if is_best => Step::Alone,
        _ => Step::Wait,
    }
}

impl Replica {
    /// Founds the group, if that is up to this replica. The error says what it waits for.
    pub(crate) async fn found(
        &self,
        own: &Standing,
        others: &[Standing],
        waited: Duration,
    ) -> io::Result<()> {
        let (node, is_registry) = (&self.node, self.key == Key::REGISTRY);
        // Two nodes that are joining a cluster must not found another one with each other.
        let counts = |it: &&Standing| !is_registry || node.settings.peers.contains_key(&it.member.name);
        let others = &others.iter().filter(counts).cloned().collect::<Vec<_>>()[..];
        let (all, needed) = if is_registry {
            let expected = node.settings.bootstrap_expect.unwrap_or(node.settings.peers.len());
            if expected == 1 && node.started.elapsed() < DIAL_TIME {
                tokio::time::sleep_until(node.started + DIAL_TIME).await;
                self.has_company.notify_one();
                return Ok(());
            }
            (expected, expected)
        } else {
            node.refresh_list().await?;
            if let Some(founding) = node.registry.founding(&self.key) {
                return self.begin(&founding, own, others).await;
            }
            let voters = node.replica(&Key::REGISTRY)?.members().voting().count();
            (voters, voters / 2 + 1)
        };
        let census = Census {
            all,
            needed,
            connected: node.peers.all().len() + 1,
            named: node.settings.peers.len(),
            expects_events: self.expects_events,
            waited,
        };
        let founders: Vec<_> = match decide(&self.key, own, others, census) {
            Step::Alone => vec![own],
            Step::Together => others.iter().chain([own]).collect(),
            Step::Wait => return Ok(()),
            Step::Lacks(_) if waited < PATIENCE && !is_registry => return Ok(()),
            Step::Lacks(0) => {
                return Err(io::Error::other(
                    "no server has the pipeline's events; run `disruptor cluster recover`",
                ));
            }
            Step::Lacks(_) if is_registry && needed > census.named => {
                return Err(io::Error::other(format!(
                    "`bootstrap_expect` is {needed}, but `peers` names only {} servers; lower it, or add the others",
                    census.named
                )));
            }
            Step::Lacks(count) => {
                let silent = node
                    .settings
                    .peers
                    .keys()
                    .filter(|name| others.iter().chain([own]).all(|it| it.member.name != **name));
                return Err(io::Error::other(node.with_causes(format!(
                    "it begins once {count} more of the servers {} respond, because one of them may have its data",
                    silent.map(String::as_str).collect::<Vec<_>>().join(", ")
                ))));
            }
        };
        let cluster = if is_registry { Some(fastrand::u64(..)) } else { node.cluster_id() };
        let history = History::begin(cluster.ok_or_else(crate::raft::transport::link::lost)?, 0);
        let founding =
            Founding { history, voters: founders.iter().map(|it| (it.replica, it.member.clone())).collect() };
        let founding = if is_registry { founding } else { node.record_founding(&self.key, founding).await? };
        self.begin(&founding, own, others).await
    }

    async fn begin(&self, founding: &Founding, own: &Standing, others: &[Standing]) -> io::Result<()> {
        if !founding.voters.contains_key(&self.id) {
            let has_founder = others.iter().any(|it| founding.voters.contains_key(&it.replica));
            return if has_founder {
                Ok(())
            } else {
                Err(io::Error::other(self.describe_absence(&self.members(), others)))
            };
        }
        // Leave it to one founder, so that they don't split their votes.
        let founders = others.iter().filter(|it| founding.voters.contains_key(&it.replica));
        if founders.clone().any(|it| self.key.rank(it.member.disk) > self.key.rank(own.member.disk)) {
            return Ok(());
        }
        tracing::info!(node = own.member.name, group = self.key.name, ?founding, "founding");
        if own.past != Past::Nothing {
            let term = if let Past::Nats(rank) = own.past { rank.epoch } else { 0 };
            self.order(Order::Reopen(Repair::Seed(founding.history, term)));
            return std::future::pending().await;
        }
        if self.machine.log.adopt(founding.history) == founding.history {
            // It fails if another founder's vote has arrived first.
            let _ = self.raft.initialize(founding.voters.clone()).await;
            let _ = tokio::time::timeout(PATIENCE, self.wait_until(|| self.vote().is_won)).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_group_needs_a_majority_and_one_with_a_past_needs_everyone() {
        let census = Census {
            all: 3,
            needed: 2,
            connected: 2,
            named: 3,
            expects_events: false,
            waited: Duration::ZERO,
        };
        let replica = |replica, past, committed| Standing { replica, past, committed, ..Standing::default() };
        let step = |own: &Standing, others: &[Standing], census| decide(&Key::REGISTRY, own, others, census);
        let (blank, local) = (replica(1, Past::Nothing, 0), replica(2, Past::Local, 0));
        let (others, past) = ([replica(3, Past::Nothing, 0)], Past::Raft(History::begin(1, 0)));
        assert_eq!(
            (step(&blank, &[], census), step(&blank, &others, census)),
            (Step::Lacks(1), Step::Together)
        );
        assert_eq!(step(&blank, &others, Census { connected: 3, ..census }), Step::Wait);
        assert_eq!(step(&blank, &others, Census { expects_events: true, ..census }), Step::Lacks(1));
        assert_eq!(
            (step(&local, &[], census), step(&blank, std::slice::from_ref(&local), census)),
            (Step::Alone, Step::Wait)
        );
        assert_eq!(step(&replica(4, past, 9), &others, census), Step::Lacks(1));
        assert_eq!(step(&replica(4, past, 9), &[blank.clone(), replica(5, past, 8)], census), Step::Alone);
        assert_eq!(step(&replica(4, past, 9), &[blank, replica(5, past, 10)], census), Step::Wait);
    }
}
