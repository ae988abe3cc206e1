//! Nodes that discover each other and report what they run. Start two or more, each in its own terminal:
//!
//! ```text
//! cargo run -p disruptor-cluster --example members -- first 127.0.0.1:7001
//! cargo run -p disruptor-cluster --example members -- second 127.0.0.1:7002 127.0.0.1:7001
//! ```
//!
//! The third argument is the address of a node to join. Press Enter to make a node leave gracefully, or
//! Ctrl-C to simulate a crash, and watch how the other node reports the two cases. To run on several
//! machines, set the same `CLUSTER_SECRET` on all of them.

use std::io;
use std::thread;
use std::time::Duration;

use disruptor_cluster::membership::{Membership, Pipeline, Role, Secret, Settings};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let (Some(name), Some(address)) = (arguments.next(), arguments.next()) else {
        return Err("usage: members NAME ADDRESS [SEED…]".into());
    };
    let mut settings = Settings::new(&name, address.parse()?).version(env!("CARGO_PKG_VERSION"));
    for seed in arguments {
        settings = settings.seed(seed);
    }
    if let Ok(secret) = std::env::var("CLUSTER_SECRET") {
        settings = settings.secret(Secret::new(secret)?);
    }
    let node = Membership::start(settings)?;
    node.register(Pipeline::new(format!("orders-of-{name}"), Role::Leader))?;

    thread::scope(|scope| {
        scope.spawn(|| {
            _ = io::stdin().read_line(&mut String::new());
            node.leave();
        });
        let mut members = node.members();
        loop {
            println!("{} nodes", members.len());
            for member in members.iter() {
                let pipelines: Vec<_> = member.pipelines().map(|pipeline| pipeline.name.as_str()).collect();
                println!(
                    "  {:12} {:?} at {}: {}",
                    member.name,
                    member.state,
                    member.address,
                    pipelines.join(", ")
                );
            }
            if members.named(&name).is_some_and(|member| !member.is_active()) {
                return;
            }
            members = loop {
                if let Some(changed) = node.watch(&members, Duration::from_secs(5)) {
                    break changed;
                }
                if let Some(problem) = node.problem() {
                    println!("  {problem}");
                }
            };
        }
    });
    Ok(())
}
