//! An async program whose server also observes its agents and its `disruptor!` pipeline.
//!
//! `cargo run -p disruptor-server --example embedded`, then open <http://127.0.0.1:8080> or run `disruptor
//! top`.

use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::{AgentOptions, Context, Engine};
use disruptor_pipeline::disruptor;
use disruptor_server::Server;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (mut ticks, running) = disruptor! {
        event: u64;
        decode(sequence) = |_| {};
        book(sequence) = |_| {};
        < decode -> book >
    }
    .spawn()?;
    let risk = AgentOptions::stateless("risk", |order: &u64, _: &mut Context<'_, u64>| {
        if order % 1_000 == 100 { Err("no limit is known for this account".into()) } else { Ok(()) }
    });
    let audit = AgentOptions::stateless("audit", |_: &u64, _: &mut Context<'_, u64>| Ok(())).after("risk");
    let engine = Arc::new(Engine::builder().agent(risk).agent(audit).start()?);
    let mut orders = engine.publisher();

    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8080".to_owned());
    let builder =
        Server::builder().bind(address).agents_as("orders", engine).monitor("ticks", running.monitor());
    let server = builder.start_async().await?;

    let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
    for number in 0.. {
        ticks.publish(|tick| *tick = number)?;
        let _receipt = orders.publish(number)?;
        if tokio::time::timeout(Duration::from_millis(20), &mut interrupt).await.is_ok() {
            break;
        }
    }
    Ok(server.stop_async(Duration::from_secs(30)).await?)
}
