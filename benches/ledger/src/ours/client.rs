//! Calls through `disruptor-client`, with its default settings. All callers share its connection.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use disruptor_client::Client;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::Outcome;
use crate::load::{Caller, booked};
use crate::plan::Load;

#[derive(Deserialize)]
struct Booking {
    ok: bool,
}

/// The client begins with the first server. After a failover, it finds the leader and resends its calls.
pub(super) fn callers(
    servers: &[SocketAddr],
    ticket: Option<&str>,
    transfer: String,
    load: Load,
) -> Outcome<Vec<Caller>> {
    let others = servers[1..].iter().map(SocketAddr::to_string);
    let builder = Client::builder(servers[0].to_string()).other_servers(others);
    let ledger =
        ticket.into_iter().fold(builder, |builder, ticket| builder.token(ticket)).build()?.service("ledger");
    // The peer's command is encoded only once, too.
    let transfer = RawValue::from_string(transfer)?;
    let caller = |_| -> Caller {
        let (ledger, transfer, mut in_flight) = (ledger.clone(), transfer.clone(), VecDeque::new());
        if load.depth == 1 {
            return Box::new(move |_| booked(ledger.call::<Booking>(&transfer)?.reply.ok));
        }
        Box::new(move |new| {
            for _ in 0..new {
                in_flight.push_back(ledger.send::<Booking>(&transfer)?);
            }
            let mut answered = booked(in_flight.pop_front().ok_or("no call is in flight")?.wait()?.reply.ok)?;
            // Like the callers of the other sides, take all replies that have arrived.
            while let Some(next) = in_flight.front_mut()
                && let Poll::Ready(reply) = Pin::new(next).poll(&mut Context::from_waker(Waker::noop()))
            {
                in_flight.pop_front();
                answered += booked(reply?.reply.ok)?;
            }
            Ok(answered)
        })
    };
    Ok((0..load.callers).map(caller).collect())
}
