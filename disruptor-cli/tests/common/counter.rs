//! A service that adds numbers, and emits each total.

use disruptor_client::Client;
use disruptor_server::{Builder, Served, Server};
use disruptor_service::{Context, disruptor, state_as_json};
use serde::{Deserialize, Serialize};

disruptor! {
    struct Counter;
    event: Slot;
    input: amount: u64;
    reply: total: u64;
    add(&amount, &mut total, context) { state: Total };
    < journal -> add >
}

#[derive(Default)]
struct Slot {
    amount: u64,
    total: u64,
}

#[derive(Clone, Serialize, Deserialize)]
struct Total(u64);

state_as_json!(Total);

impl Total {
    fn add(&mut self, amount: &u64, total: &mut u64, context: &mut Context) {
        self.0 += *amount;
        *total = self.0;
        context.emit(&format!("total {total}"));
    }
}

/// Starts a server with the service `counter`.
pub(crate) fn serve_counter(builder: Builder) -> (Server, Client) {
    let service = Served::new(Counter { add: Total(0) }.service());
    let server = builder.bind("127.0.0.1:0").service("counter", service).start().expect("started");
    let client = Client::new(server.address().to_string()).expect("an address");
    (server, client)
}
