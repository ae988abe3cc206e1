//! `disruptor cluster migrate`: moves every server from NATS to Raft.

use std::thread;
use std::time::{Duration, Instant};

use disruptor_client::api::{MemberDetails, MemberState, Migration, build};

use crate::arguments::Shared;
use crate::client::{self, Client};
use crate::contexts::Target;
use crate::failure::{Code, CommandError};

/// How long the pipelines may take to get their leaders. It starts again whenever one more has a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn run(shared: &Shared) -> Result<(), CommandError> {
    let mut members = client::connect(shared)?.cluster()?.members;
    members.retain(|it| matches!(it.state, MemberState::Alive | MemberState::Suspected));
    let peers = members.iter().map(|it| (it.name.clone(), it.address.clone())).collect();
    let mut migration = build!(Migration { peers, dry_run: true });
    let clients: Vec<_> = members.iter().map(|member| connect(shared, member)).collect::<Result<_, _>>()?;
    // Check all servers first, because the pipelines pause from the first move to the last.
    for is_dry_run in [true, false] {
        migration.dry_run = is_dry_run;
        for (member, client) in members.iter().zip(&clients) {
            client.migrate_cluster(&migration).map_err(|error| {
                let cause = match error.status() {
                    Some(404 | 405) => "it runs an earlier release".to_owned(),
                    _ => error.to_string(),
                };
                let failure =
                    CommandError::new(Code::Failed, format!("`{}` can't move to Raft: {cause}", member.name));
                failure.help(match is_dry_run {
                    true => {
                        "this run has changed nothing; mend or upgrade that server, and run the command again"
                    }
                    false => "replicated pipelines pause until all servers have moved; run the command again",
                })
            })?;
        }
    }
    clients.iter().try_for_each(wait_for_leaders)?;
    let peers: Vec<_> = migration.peers.iter().map(|(name, address)| format!("{name}={address}")).collect();
    anstream::eprintln!(
        "the cluster runs on Raft, and no longer needs NATS; the servers' flags keep working, and so does\n  \
         --node NAME --peers {}",
        peers.join(",")
    );
    Ok(())
}

fn connect(shared: &Shared, member: &MemberDetails) -> Result<Client, CommandError> {
    let mut target = Target::of(shared)?;
    target.url.value = member.url.clone().ok_or_else(|| {
        CommandError::new(Code::Failed, format!("`{}` hasn't announced its URL yet", member.name))
            .help("try again")
    })?;
    Ok(client::builder(&target).build()?)
}

fn wait_for_leaders(client: &Client) -> Result<(), CommandError> {
    let (mut fewest, mut since) = (usize::MAX, Instant::now());
    loop {
        let cluster = client.cluster()?;
        let expected = cluster.members.iter().filter(|it| it.state == MemberState::Alive).count().min(3);
        let waiting = cluster.pipelines.iter().filter(|it| it.leader.is_none() || it.voters.len() < expected);
        let reasons = waiting
            .map(|it| format!("`{}`: {}", it.name, it.problem.as_deref().unwrap_or("it lacks voters")));
        let reasons: Vec<_> = reasons.chain(cluster.problems.iter().cloned()).collect();
        let Some(reason) = reasons.first() else { return Ok(()) };
        if reasons.len() < fewest {
            (fewest, since) = (reasons.len(), Instant::now());
        } else if since.elapsed() >= LEADER_TIMEOUT {
            let text =
                format!("all servers have moved to Raft, but `{}` still waits: {reason}", cluster.node);
            return Err(CommandError::new(Code::Failed, text).help(
                "if a server doesn't respond, check that the servers reach each other's gossip port by TCP",
            ));
        }
        thread::sleep(POLL_INTERVAL);
    }
}
