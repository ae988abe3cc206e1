//! The servers that are compared, and what their protocols look like.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use memchr::memmem;
use testkit::{Process, free_port};

use crate::Outcome;

/// The size of an event without its line end.
const EVENT: usize = 128;

/// Precedes the timestamp in each event, and appears nowhere else in a server's responses.
pub(crate) const MARK: u8 = b'^';

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Reference,
    Redis,
    Ours,
}

/// A server that runs in a process of its own.
pub(crate) struct Target {
    pub(crate) kind: Kind,
    address: String,
    process: Process,
}

impl Target {
    /// Starts the server on a free port, with its files in this directory.
    pub(crate) fn start(kind: Kind, directory: &Path) -> Outcome<Self> {
        fs::create_dir_all(directory)?;
        let port = free_port();
        let address = format!("127.0.0.1:{port}");
        let beside = |name: &str| Ok::<_, std::io::Error>(std::env::current_exe()?.with_file_name(name));
        let mut command = match kind {
            Kind::Reference => Command::new(beside("reference")?),
            Kind::Ours => Command::new(beside("ours")?),
            Kind::Redis => Command::new("redis-server"),
        };
        match kind {
            Kind::Reference => command.arg(&address).arg(directory.join("log")),
            Kind::Ours => command.arg(&address).arg(directory),
            Kind::Redis => command
                .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""])
                .args(["--appendonly", "yes", "--appendfsync", "always"])
                .args(["--auto-aof-rewrite-percentage", "0"])
                .arg("--dir")
                .arg(directory),
        };
        let mut process = Process::from(command.stdout(Stdio::null()).spawn()?);
        process.wait_for_port(port)?;
        let target = Self { kind, address, process };
        if kind == Kind::Ours {
            target
                .call(&http("POST", "/api/v1/disruptor", "application/json", b"{\"name\": \"bench\"}"), 1)?;
        }
        Ok(target)
    }

    pub(crate) fn connect(&self) -> std::io::Result<TcpStream> {
        let stream = TcpStream::connect(&self.address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        Ok(stream)
    }

    /// Sends a request on a connection of its own, and waits for the response.
    fn call(&self, request: &[u8], events: usize) -> Outcome<()> {
        Connection::new(self)?.call(request, events)
    }

    fn path(&self) -> &'static str {
        if self.kind == Kind::Ours { "/api/v1/disruptor/bench/events" } else { "/events" }
    }

    /// Returns a request that publishes this many timestamped events.
    pub(crate) fn publish(&self, events: usize, time: u128) -> Vec<u8> {
        let event = event(time);
        if self.kind == Kind::Redis {
            let command =
                format!("*5\r\n$4\r\nXADD\r\n$5\r\nbench\r\n$1\r\n*\r\n$1\r\ne\r\n${EVENT}\r\n{event}\r\n");
            return command.repeat(events).into_bytes();
        }
        let media = if events == 1 { "application/json" } else { "application/x-ndjson" };
        http("POST", self.path(), media, format!("{event}\n").repeat(events).as_bytes())
    }

    /// Returns the head of a streaming publish request. The events follow in chunks.
    pub(crate) fn publish_stream(&self) -> String {
        format!(
            "POST {} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/x-ndjson\r\n\
             Accept: application/x-ndjson\r\n\
             Transfer-Encoding: chunked\r\n\r\n",
            self.path()
        )
    }

    /// Returns the request that reads the first events.
    pub(crate) fn replay(&self, events: usize) -> Vec<u8> {
        match self.kind {
            Kind::Redis => format!("XRANGE bench - + COUNT {events}\r\n").into_bytes(),
            _ => format!("GET {}?bare=true HTTP/1.1\r\nHost: localhost\r\n\r\n", self.path()).into_bytes(),
        }
    }

    /// Returns the request that follows new events.
    pub(crate) fn follow(&self) -> Vec<u8> {
        match self.kind {
            Kind::Redis => b"XREAD BLOCK 0 STREAMS bench $\r\n".to_vec(),
            _ => format!("GET {}?from=live&follow=true HTTP/1.1\r\nHost: localhost\r\n\r\n", self.path())
                .into_bytes(),
        }
    }

    /// Returns the memory that the process uses, in MiB.
    pub(crate) fn memory(&self) -> Outcome<f64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.process.id()))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).ok_or("no VmRSS")?;
        Ok(line.trim().trim_end_matches(" kB").parse::<f64>()? / 1024.0)
    }

    /// Returns the CPU time that the process has used, in clock ticks of 10 ms.
    pub(crate) fn processor(&self) -> Outcome<u64> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.process.id()))?;
        let after_name = stat.rsplit_once(')').ok_or("no name")?.1;
        let fields: Vec<&str> = after_name.split_whitespace().collect();
        Ok(fields[11].parse::<u64>()? + fields[12].parse::<u64>()?)
    }
}

/// Returns an event with this time in nanoseconds, which has 19 digits until the year 2286.
fn event(time: u128) -> String {
    let event = format!(r#"{{"at":"{}{time:019}","account":"7","side":"sell","note":""#, char::from(MARK));
    format!("{event}{}\"}}", "x".repeat(EVENT - 2 - event.len()))
}

fn http(method: &str, path: &str, media: &str, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: {media}\r\nContent-Length: {length}\r\n\r\n"
    );
    [head.as_bytes(), body].concat()
}

/// Whether the response to a request with this many events is complete.
pub(crate) fn is_answered(kind: Kind, answer: &[u8], events: usize) -> Outcome<bool> {
    if kind == Kind::Redis {
        if answer.first().is_some_and(|first| *first != b'$') {
            return Err(String::from_utf8_lossy(answer).into());
        }
        // Redis responds with one id per event. Each id takes two lines: its length, and its value.
        return Ok(memchr::memchr_iter(b'\n', answer).count() == 2 * events);
    }
    let Some(head) = memmem::find(answer, b"\r\n\r\n") else { return Ok(false) };
    if !answer.starts_with(b"HTTP/1.1 20") {
        return Err(String::from_utf8_lossy(answer).into());
    }
    let fields = String::from_utf8_lossy(&answer[..head]).to_ascii_lowercase();
    let length = fields.split_once("content-length: ").ok_or("no length")?.1;
    let length: usize = length.lines().next().unwrap_or_default().parse()?;
    Ok(answer.len() == head + 4 + length)
}

/// A connection that waits for its responses.
pub(crate) struct Connection {
    kind: Kind,
    stream: TcpStream,
    answer: Vec<u8>,
}

impl Connection {
    pub(crate) fn new(target: &Target) -> Outcome<Self> {
        Ok(Self { kind: target.kind, stream: target.connect()?, answer: Vec::new() })
    }

    pub(crate) fn send(&mut self, request: &[u8]) -> Outcome<()> {
        Ok(self.stream.write_all(request)?)
    }

    pub(crate) fn receive(&mut self, events: usize) -> Outcome<()> {
        self.answer.clear();
        let mut part = [0; 4096];
        while !is_answered(self.kind, &self.answer, events)? {
            let length = self.stream.read(&mut part)?;
            if length == 0 {
                return Err(format!("closed after {}", String::from_utf8_lossy(&self.answer)).into());
            }
            self.answer.extend_from_slice(&part[..length]);
        }
        Ok(())
    }

    pub(crate) fn call(&mut self, request: &[u8], events: usize) -> Outcome<()> {
        self.send(request)?;
        self.receive(events)
    }
}
