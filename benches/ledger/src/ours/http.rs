//! Calls over HTTP. Each caller has its own connection, and sends an `Idempotency-Key` with every call.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use serde_json::Value;

use crate::Outcome;
use crate::load::{Caller, booked};
use crate::process::retry;

/// Returns a caller for one call at a time, which begins with the first server. `number` makes its keys
/// unique.
pub(super) fn caller(
    servers: Vec<SocketAddr>,
    ticket: Option<&str>,
    transfer: String,
    number: usize,
) -> Caller {
    let credential = ticket.map_or_else(String::new, |ticket| format!("Authorization: Bearer {ticket}\r\n"));
    let mut node = 0;
    let mut connection = None;
    let mut calls = 0;
    Box::new(move |_| {
        calls += 1;
        let key = format!("{credential}Idempotency-Key: {number}-{calls}\r\n");
        // After an error, the caller sends the same call to the next server.
        booked(retry("reply", || {
            let open = connection.take().map_or_else(|| Connection::open(servers[node]), Ok);
            let called = open.and_then(|mut open| {
                let response = open.request("POST /api/v1/disruptor/ledger/call", &key, &transfer)?;
                connection = Some(open);
                Ok(response["reply"]["ok"] == true)
            });
            called.inspect_err(|_| node = (node + 1) % servers.len())
        })?)
    })
}

/// A minimal HTTP client, which leaves as much CPU time as possible to the servers.
pub(super) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(super) fn open(address: SocketAddr) -> Outcome<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Returns the body of the response. Any status other than 200 is an error.
    pub(super) fn request(&mut self, target: &str, headers: &str, body: &str) -> Outcome<Value> {
        let request = format!(
            "{target} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n{headers}\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        self.0.get_mut().write_all(request.as_bytes())?;
        let mut head = String::with_capacity(512);
        while self.0.read_line(&mut head)? > "\r\n".len() {}
        head.make_ascii_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.ok_or("the response has no length")?.parse()?];
        self.0.read_exact(&mut body)?;
        if !head.starts_with("http/1.1 200") {
            return Err(String::from_utf8_lossy(&body).into());
        }
        Ok(serde_json::from_slice(&body)?)
    }
}
