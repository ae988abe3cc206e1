//! A server with a custom stage, which pipelines can name: `flow: < journal -> risk >`.
//!
//! `cargo run -p disruptor-server --example own_stage`

use disruptor_server::pipeline::{Event, Verdict};
use disruptor_server::{Error, Server};

fn main() -> Result<(), Error> {
    let risk = || {
        |order: &Event<'_>| {
            let is_small = order.payload().len() < 1_000;
            Ok(if is_small { Verdict::Pass } else { Verdict::Reject("too large".to_owned()) })
        }
    };
    Server::builder().stage("risk", risk).run()
}
