//! Clients that never finish a request, or never read a response. None of them stores anything.

use std::io;
use std::time::Duration;

use clap::ValueEnum;
use disruptor_api::wire::{self, Frame};

use super::session::{UPGRADE, send};
use crate::cluster::Cluster;
use crate::cluster::http::{API, Connection};
use crate::cluster::model::ORDERS;
use crate::cluster::server::{READ_TIMEOUT, Server};
use crate::scenario::Habit;
use crate::tracer::stream;
use crate::tracer::tasks::{self, sleep, timeout};

const TRICKLE_INTERVAL: Duration = Duration::from_secs(1);

/// The responses to this many requests, or to this many queries, overflow the buffers of a connection.
const UNREAD_REQUESTS: usize = 40;
const UNREAD_QUERIES: u64 = 10_000;

impl Server {
    pub(in crate::cluster) fn end_slow_clients(&self) {
        self.slow_clients.take().into_iter().for_each(tasks::cancel);
    }
}

impl Cluster {
    pub(in crate::cluster) fn start_slow_clients(&'static self, server: &'static Server, habit: Habit) {
        server.end_slow_clients();
        let is_wanted = |it: &&Habit| **it != Habit::All && [**it, Habit::All].contains(&habit);
        for &habit in Habit::value_variants().iter().filter(is_wanted) {
            server.slow_clients.borrow_mut().push(tasks::spawn(async move {
                loop {
                    // The client outlasts the server's patience, and then comes again.
                    timeout(2 * READ_TIMEOUT, self.be_slow(server, habit)).await;
                    sleep(TRICKLE_INTERVAL).await;
                }
            }));
        }
    }

    /// Returns only if the connection breaks.
    async fn be_slow(&self, server: &Server, habit: Habit) -> io::Result<()> {
        let mut connection = self.connect(server).await?;
        let publish = format!("POST {API}/{ORDERS}/events");
        match habit {
            Habit::HalfHead => stream::write_all(&connection.socket, publish.as_bytes()).await?,
            Habit::HalfBody => connection.send(&publish, "Content-Length: 100\r\n", "[").await?,
            Habit::Trickle => {
                connection.send(&publish, "Content-Length: 1000000\r\n", "[").await?;
                loop {
                    sleep(TRICKLE_INTERVAL).await;
                    stream::write_all(&connection.socket, b" ").await?;
                }
            }
            Habit::Reader => {
                connection.send(&format!("GET {API}/{ORDERS}/events?follow=true&from=-100"), "", "").await?;
            }
            Habit::Pipelined => {
                for _ in 0..UNREAD_REQUESTS {
                    connection.send("GET /metrics", "", "").await?;
                }
            }
            Habit::Socket => self.send_unread_queries(&mut connection).await?,
            Habit::All => unreachable!("it stands for the others"),
        }
        std::future::pending().await
    }

    /// Without a service, the WebSocket is a reader of `orders`.
    async fn send_unread_queries(&self, connection: &mut Connection) -> io::Result<()> {
        let Some(service) = &self.service else {
            return connection.send(&format!("GET {API}/{ORDERS}/events?follow=true"), UPGRADE, "").await;
        };
        connection.send(&format!("GET {API}/{}/connect", service.logs[0]), UPGRADE, "").await?;
        connection.response().await?;
        let client = fastrand::u128(1..);
        let hello = Frame::Hello {
            version: wire::VERSION,
            client,
            since: None,
            silence_millis: 60_000,
            last_reply: None,
        };
        let mut frames = vec![hello];
        if let Some(query) = service.queries.first() {
            let (name, body) = (query.name.as_deref().unwrap_or_default(), query.body.as_bytes());
            let frame = |number| Frame::Query { number, after: -1, timeout_millis: 60_000, name, body };
            frames.extend((0..UNREAD_QUERIES).map(frame));
        }
        send(connection, &frames).await
    }
}
