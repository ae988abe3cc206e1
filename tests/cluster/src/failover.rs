//! The time from the loss of the leader's machine to the next reply.

use std::time::{Duration, Instant};
use std::{io, thread};

use serde_json::Value;

use crate::client::Client;
use crate::ledger::{Mix, Target, Transfers, begin};
use crate::network::Host;
use crate::progress::wait;
use crate::servers::Servers;

/// Loses the leader `times` times while `clients` call without a pause. Prints the time from each loss to the
/// first reply to a call that was sent after it. Returns whether all replies match the model.
pub(crate) fn run(servers: &mut Servers, times: usize, clients: u16) -> io::Result<bool> {
    let client = begin(&servers.access)?;
    let mix = Mix { clients, pause: Duration::ZERO, target: Target::Connection };
    let load = Transfers::start(&servers.access, mix, 0);
    let mut losses = Vec::new();
    for _ in 0..times {
        settle(&client)?;
        // A restarted node needs a moment to replay its log.
        thread::sleep(Duration::from_secs(1));
        let leader = [Host::NODES[client.leader(0).ok_or_else(|| io::Error::other("there is no leader"))?]];
        let start = Instant::now();
        servers.lose_machines(&leader)?;
        losses.push((start, Instant::now()));
        // Wait for two more replies per client, because the first may still come from the former leader.
        let enough = load.progress.acknowledged() + 2 * u64::from(clients);
        let has_replies = || load.progress.acknowledged() > enough;
        wait("the next leader", || if has_replies() { Ok(()) } else { Err("no reply".to_owned()) })?;
        servers.start_nodes(&leader)?;
    }
    let (seen, problems) = load.stop(&client);
    let gap = |(start, lost): (Instant, Instant)| {
        let later = seen.calls.iter().filter(|call| call.sent > lost);
        later.map(|call| call.answered - start).min().unwrap_or(Duration::MAX)
    };
    let mut gaps: Vec<_> = losses.into_iter().map(gap).collect();
    gaps.sort();
    println!(
        "from the loss to the next reply: fastest {:.3?}, median {:.3?}, mean {:.3?}, slowest {:.3?}",
        gaps[0],
        gaps[times / 2],
        gaps.iter().fold(Duration::ZERO, |sum, gap| sum.saturating_add(*gap)).div_f64(times as f64),
        gaps[times - 1]
    );
    problems.iter().take(20).for_each(|problem| println!("{problem}"));
    println!("{} calls were checked against the model, with {} violations", seen.calls.len(), problems.len());
    Ok(problems.is_empty())
}

/// Waits until all nodes vote, and have more calls than any had at first.
fn settle(client: &Client) -> io::Result<()> {
    let mut target = None;
    wait("the cluster to be whole again", || {
        let replicas: Vec<_> = (0..3).map(|node| client.replica(node).unwrap_or_default()).collect();
        let ends = replicas.iter().map(|replica| replica["next"].as_u64());
        let (least, most) = (ends.clone().min().flatten(), ends.max().flatten());
        let votes = |it: &Value| it["voters"].as_array().is_some_and(|all| all.len() == 3);
        let is_whole = least > *target.get_or_insert(most)
            && replicas.iter().all(|it| it["problem"].is_null() && votes(it));
        if is_whole { Ok(()) } else { Err(format!("{replicas:?}")) }
    })
}
