// A closure sets a timer, but its state has no `on_timer`.
use std::time::Duration;

use disruptor_service::{disruptor, state_as_json};

#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub struct Seats(u64);

state_as_json!(Seats);

disruptor! {
    pub struct Theatre;
    input: seat: u64;
    reply: ticket: u64;
    hold(&seat, context) -> ticket { state: Seats } = |_, seat, context| {
        context.set_timer_after(*seat, Duration::from_secs(900));
        context.next_id()
    };
    < journal -> hold >
}

fn main() {}
