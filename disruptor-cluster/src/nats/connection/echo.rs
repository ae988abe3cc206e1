//! Measures how late the messages from NATS reach this node.
//!
//! On a slow link, the leader's heartbeats wait in the same queue as the records. The heartbeats still arrive
//! steadily, and a standby already has every record that they announce, so they don't show that the standby
//! is falling behind. A message that this node sends to itself waits in that queue too, and its age shows the
//! delay.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_nats::Client;
use async_nats::connection::State;
use bytes::{Buf, Bytes};
use disruptor_engine::lock;
use futures_util::StreamExt;
use tokio::runtime::Handle;
use tokio::time::{Instant, MissedTickBehavior};

const ECHO_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(crate) struct Echo {
    /// When the last message that has returned was sent.
    sent_at: Arc<Mutex<Instant>>,
}

impl Echo {
    pub(crate) fn start(client: &Client, runtime: &Handle) -> Self {
        let sent_at = Arc::new(Mutex::new(Instant::now()));
        runtime.spawn(exchange(client.clone(), Arc::clone(&sent_at)));
        Self { sent_at }
    }

    /// Returns an upper bound for the age of the messages that are still on their way from NATS to this node.
    ///
    /// The node keeps sending itself echo messages, which wait in the same queue as all other messages. The
    /// bound is the age of the last echo that has come back.
    pub(crate) fn delay(&self) -> Duration {
        lock(&self.sent_at).elapsed()
    }
}

/// Keeps sending messages through NATS to this node itself. Whenever one comes back, stores in `sent_at` when
/// that message was sent. Returns `None` once the client is closed.
async fn exchange(client: Client, sent_at: Arc<Mutex<Instant>>) -> Option<()> {
    let start = Instant::now();
    let inbox = client.new_inbox();
    let mut echoes = client.subscribe(inbox.clone()).await.ok()?;
    let mut ticks = tokio::time::interval(ECHO_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            echo = echoes.next() => {
                if let Ok(micros) = echo?.payload.try_get_u64() {
                    *lock(&sent_at) = start + Duration::from_micros(micros);
                }
            }
            // Send only while connected, because the client would otherwise queue the messages.
            _ = ticks.tick() => if client.connection_state() == State::Connected {
                // The payload is the time of sending, in microseconds after `start`.
                let micros = start.elapsed().as_micros() as u64;
                client.publish(inbox.clone(), Bytes::copy_from_slice(&micros.to_be_bytes())).await.ok()?;
            },
        }
    }
}
