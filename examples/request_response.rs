//! Tokio tasks send requests, and a stage responds: `cargo run -p features --example request_response`.
//!
//! The stage fails at the fourth request. All clients get an error, although they keep the producer alive.
//! This works because a stopped pipeline drops its unhandled events, including the response senders in them.

use disruptor_pipeline::disruptor;
use tokio::sync::oneshot;

#[derive(Default)]
struct Request {
    amount: u64,
    reply: Option<oneshot::Sender<u64>>,
}

async fn serve() -> Result<(), Box<dyn std::error::Error>> {
    let (producer, running) = disruptor! {
        event: Request;
        ring: 64;
        producers: multi;
        producer_wait: Blocking;
        answer(&amount, &mut reply, sequence) = |amount, reply, sequence| {
            if sequence == 3 {
                return Err("no more today");
            }
            // The client may be gone, in which case it needs no response.
            let _ = reply.take().map(|reply| reply.send(amount / 10));
            Ok(())
        };
        < answer >
    }
    .spawn()?;

    let ask = |client: u64| {
        let mut producer = producer.clone();
        async move {
            let (reply, answer) = oneshot::channel();
            let write =
                |request: &mut Request| *request = Request { amount: client * 100, reply: Some(reply) };
            producer.publish_async(write).await.map_err(|closed| closed.to_string())?;
            answer.await.map_err(|_| "the pipeline ended before it answered".to_owned())
        }
    };
    let clients: Vec<_> = (0..10).map(|client| tokio::spawn(ask(client))).collect();
    let mut answered = 0;
    for (client, task) in clients.into_iter().enumerate() {
        let told = task.await?;
        println!("client {client}: {told:?}");
        answered += u32::from(told.is_ok());
    }
    assert_eq!(answered, 3);
    running.ended().await;
    println!("{}", running.join().map(drop).expect_err("a stage has failed"));
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    tokio::runtime::Runtime::new()?.block_on(serve())
}
