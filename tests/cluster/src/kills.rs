//! Kills nodes at random under load, and then checks what the clients have seen.

use std::time::{Duration, Instant};
use std::{io, thread};

use crate::ledger::{Mix, Transfers, begin};
use crate::network::Host;
use crate::progress::wait;
use crate::servers::Servers;

/// Returns whether the cluster has kept its promises.
pub(crate) fn run(servers: &mut Servers, seed: u64, length: Duration) -> io::Result<bool> {
    let client = begin(&servers.access)?;
    let load = Transfers::start(&servers.access, Mix::VARIED, seed);
    let (mut random, start) = (fastrand::Rng::with_seed(seed), Instant::now());
    let (mut problems, mut faults) = (Vec::new(), 0);
    while start.elapsed() < length && problems.is_empty() {
        thread::sleep(Duration::from_millis(random.u64(500..3_000)));
        let nodes = match random.u32(..4) {
            0 | 1 => vec![Host::NODES[client.leader(0).unwrap_or(0)]],
            _ => {
                let count = random.usize(1..=3);
                random.choose_multiple(Host::NODES, count)
            }
        };
        let is_silent = random.bool();
        let names: Vec<_> = nodes.iter().map(Host::to_string).collect();
        println!(
            "{:5.1} s, {} calls: {} {}",
            start.elapsed().as_secs_f64(),
            load.progress.acknowledged(),
            if is_silent { "unplug and kill" } else { "kill" },
            names.join(", ")
        );
        problems.extend(servers.exits()?);
        if is_silent {
            servers.lose_machines(&nodes)?
        } else {
            servers.kill(&nodes)?
        }
        thread::sleep(Duration::from_millis(random.u64(..2_000)));
        servers.start_nodes(&nodes)?;
        faults += 1;
    }

    let before = load.progress.acknowledged();
    let recovered = wait("calls to be answered again", || match load.progress.acknowledged() {
        now if now > before + 20 => Ok(()),
        now => Err(format!("{} since the last fault", now - before)),
    });
    if let Err(error) = recovered {
        load.progress.abandon();
        problems.push(error.to_string());
    }
    let (compared, violations) = load.check(&client);
    problems.extend(violations.into_iter().chain(servers.exits()?).chain(servers.panics()?));
    problems.iter().take(20).for_each(|problem| println!("{problem}"));
    let verdict = if problems.is_empty() { "held" } else { "BROKE" };
    println!("seed {seed}, {faults} faults: the cluster {verdict} its promises, with {compared}");
    Ok(problems.is_empty())
}
