//! Calls through `disruptor-client`, with its default settings. All callers share its connection.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::mpsc::channel;

use disruptor_client::{Client, Pending, Service};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Outcome;
use crate::load::{Caller, Halves, booked};

/// The client begins with the first server. After a failover, it finds the leader and resends its calls.
pub(super) fn connect(servers: &[SocketAddr], ticket: Option<&str>) -> Outcome<Service> {
    let others = servers[1..].iter().map(SocketAddr::to_string);
    let builder = Client::builder(servers[0].to_string()).other_servers(others);
    Ok(ticket.into_iter().fold(builder, |builder, ticket| builder.token(ticket)).build()?.service("ledger"))
}

/// Makes the callers of one side.
pub(super) trait Calling {
    fn caller(&self, depth: usize) -> Caller;
    fn halves(&self) -> Halves;
}

/// The one call that a side repeats.
pub(super) struct Call<I, R> {
    pub(super) service: Service,
    pub(super) input: I,
    pub(super) is_booked: fn(R) -> bool,
}

impl<I: Serialize + Clone + Send + 'static, R: DeserializeOwned + 'static> Calling for Call<I, R> {
    fn caller(&self, depth: usize) -> Caller {
        let service = self.service.clone();
        let input = self.input.clone();
        let is_booked = self.is_booked;
        if depth == 1 {
            return Box::new(move |_| booked(is_booked(service.call(&input)?.reply)));
        }
        let mut in_flight = VecDeque::new();
        Box::new(move |new| {
            for _ in 0..new {
                in_flight.push_back(service.send(&input)?);
            }
            receive(&mut in_flight, is_booked)
        })
    }

    fn halves(&self) -> Halves {
        let service = self.service.clone();
        let input = self.input.clone();
        let is_booked = self.is_booked;
        let (sender, sent) = channel();
        let send = move |count| {
            for _ in 0..count {
                sender.send(service.send(&input)?).map_err(|_| "the receiving half has ended")?;
            }
            Ok(())
        };
        let mut in_flight = VecDeque::new();
        let receive = move || {
            if in_flight.is_empty() {
                in_flight.push_back(sent.recv()?);
            }
            in_flight.extend(sent.try_iter());
            receive(&mut in_flight, is_booked)
        };
        Halves { send: Box::new(send), receive: Box::new(receive) }
    }
}

/// Waits for the oldest call. Like the callers of the other sides, it then takes all replies that have arrived.
fn receive<R: DeserializeOwned>(
    in_flight: &mut VecDeque<Pending<R>>,
    is_booked: fn(R) -> bool,
) -> Outcome<usize> {
    let oldest = in_flight.pop_front().ok_or("no call is in flight")?;
    let mut answered = booked(is_booked(oldest.wait()?.reply))?;
    while in_flight.front().is_some_and(Pending::is_ready) {
        answered += booked(is_booked(in_flight.pop_front().expect("it is ready").wait()?.reply))?;
    }
    Ok(answered)
}
