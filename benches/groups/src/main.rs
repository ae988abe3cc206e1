//! Compares a consumer group with one of Redis Streams that has `appendfsync always`.
//!
//! `groups-bench PROGRAM [EVENTS] [ROUNDS]`, where `PROGRAM` is a release build of `disruptor`. `redis-server`
//! must be on the path.
//!
//! Each round fills a new server with events of 128 bytes. Eight workers then drain it. A worker pulls 100 events,
//! reads their ids from the response, acknowledges them, and waits for that response too.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Instant;
use std::{env, thread};

use memchr::memmem;
use testkit::{Process, free_port};

type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const WORKERS: usize = 8;
const BATCH_EVENTS: usize = 100;
const EVENT_BYTES: usize = 128;

/// In the keyed run, each key gets this many consecutive events, and the keys repeat after `KEYS`.
const EVENTS_PER_KEY: usize = 100;
const KEYS: usize = 1_000;

const PIPELINE: &str = "/api/v1/disruptor/bench";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Redis,
    Ours,
    OursWithKeys,
}

struct Server {
    _process: Process,
    port: u16,
    _directory: tempfile::TempDir,
}

impl Server {
    fn start(kind: Kind, program: &str) -> Outcome<Self> {
        let (directory, port) = (tempfile::tempdir()?, free_port());
        let mut command = Command::new(if kind == Kind::Redis { "redis-server" } else { program });
        match kind {
            Kind::Redis => command
                .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""])
                .args(["--appendonly", "yes", "--appendfsync", "always"])
                .args(["--auto-aof-rewrite-percentage", "0", "--dir"]),
            _ => command.args(["serve", "bench", "--bind", &format!("127.0.0.1:{port}"), "--data"]),
        };
        command.arg(directory.path()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut process = Process::from(command.spawn()?);
        process.wait_for_port(port)?;
        Ok(Self { _process: process, port, _directory: directory })
    }

    fn connect(&self) -> Outcome<Connection> {
        let stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.set_nodelay(true)?;
        Ok(Connection { stream: BufReader::with_capacity(1 << 16, stream), bytes: Vec::new() })
    }
}

struct Connection {
    stream: BufReader<TcpStream>,
    bytes: Vec<u8>,
}

impl Connection {
    fn line(&mut self) -> Outcome<&str> {
        self.bytes.clear();
        if self.stream.read_until(b'\n', &mut self.bytes)? == 0 {
            return Err("the server closed the connection".into());
        }
        Ok(str::from_utf8(&self.bytes)?.trim_end())
    }

    fn read(&mut self, length: usize) -> Outcome<&[u8]> {
        self.bytes.resize(length, 0);
        self.stream.read_exact(&mut self.bytes)?;
        Ok(&self.bytes)
    }

    fn http(&mut self, method: &str, path: &str, body: &[u8]) -> Outcome<&[u8]> {
        let head = format!(
            "{method} {PIPELINE}{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        self.stream.get_mut().write_all(&[head.as_bytes(), body].concat())?;
        let (is_ok, mut length) = (self.line()?.starts_with("HTTP/1.1 20"), 0);
        while let Some((name, value)) = self.line()?.split_once(": ") {
            if name.eq_ignore_ascii_case("content-length") {
                length = value.parse()?;
            }
        }
        let body = self.read(length)?;
        if is_ok { Ok(body) } else { Err(String::from_utf8_lossy(body).into()) }
    }

    /// Reads one reply of Redis, and appends the ids in it to `ids` in the format of a request. Returns the
    /// number of ids, or the reply's value if it is a number.
    fn reply(&mut self, ids: &mut Vec<u8>) -> Outcome<usize> {
        let (mut values, mut count) = (1, 0);
        while values > 0 {
            values -= 1;
            match self.line()?.split_at(1) {
                ("*", length) => values += length.parse::<i64>()?.max(0),
                (":", number) => return Ok(number.parse()?),
                ("$", length) => {
                    let length: usize = length.parse()?;
                    let text = self.read(length + 2)?;
                    if text[0].is_ascii_digit() {
                        write!(ids, "${length}\r\n")?;
                        ids.extend_from_slice(text);
                        count += 1;
                    }
                }
                ("+", _) => {}
                (_, error) => return Err(error.into()),
            }
        }
        Ok(count)
    }

    fn redis(&mut self, request: &[u8], ids: &mut Vec<u8>) -> Outcome<usize> {
        self.stream.get_mut().write_all(request)?;
        self.reply(ids)
    }

    fn fill(&mut self, kind: Kind, events: usize) -> Outcome<()> {
        let event = format!(r#"{{"note":"{}"}}"#, "x".repeat(EVENT_BYTES - 11));
        if kind == Kind::Redis {
            let add =
                format!("*5\r\n$4\r\nXADD\r\n$1\r\ns\r\n$1\r\n*\r\n$1\r\ne\r\n${EVENT_BYTES}\r\n{event}\r\n");
            for _ in 0..events / 1_000 {
                self.stream.get_mut().write_all(add.repeat(1_000).as_bytes())?;
                (0..1_000).try_for_each(|_| self.reply(&mut Vec::new()).map(drop))?;
            }
            return self.redis(b"XGROUP CREATE s g 0\r\n", &mut Vec::new()).map(drop);
        }
        let size = if kind == Kind::Ours { 1_000 } else { EVENTS_PER_KEY };
        let body = format!("{event}\n").repeat(size);
        for index in 0..events / size {
            let key = if kind == Kind::Ours { String::new() } else { format!("?key={}", index % KEYS) };
            self.http("POST", &format!("/events{key}"), body.as_bytes())?;
        }
        self.http("PUT", "/groups/g", b"").map(drop)
    }

    /// Pulls and acknowledges one batch. Returns the number of events that the server confirmed.
    fn work(&mut self, kind: Kind, worker: usize) -> Outcome<usize> {
        let mut ids = Vec::new();
        if kind == Kind::Redis {
            let pull = format!("XREADGROUP GROUP g w{worker} COUNT {BATCH_EVENTS} STREAMS s >\r\n");
            let count = self.redis(pull.as_bytes(), &mut ids)?;
            let head = format!("*{}\r\n$4\r\nXACK\r\n$1\r\ns\r\n$1\r\ng\r\n", count + 3);
            return if count == 0 { Ok(0) } else { self.redis(&[head.as_bytes(), &ids].concat(), &mut ids) };
        }
        let page = self.http("POST", &format!("/groups/g/pull?max={BATCH_EVENTS}"), b"")?;
        for start in memmem::find_iter(page, b"{\"sequence\":") {
            let digits = &page[start + 12..];
            ids.extend_from_slice(&digits[..=memchr::memchr(b',', digits).ok_or("no comma")?]);
        }
        if ids.pop().is_none() {
            return Ok(0);
        }
        // The page ends with its lease.
        let lease = memmem::rfind(page, b",\"lease\":").ok_or("no lease")?;
        let ack = [b"{\"sequences\":[", &ids[..], b"]", &page[lease..]].concat();
        let response = self.http("POST", "/groups/g/ack", &ack)?;
        Ok(str::from_utf8(response)?.split([':', ',']).nth(1).ok_or("no count")?.parse()?)
    }
}

/// Returns the events per second.
fn measure(kind: Kind, program: &str, events: usize) -> Outcome<f64> {
    let server = &Server::start(kind, program)?;
    server.connect()?.fill(kind, events)?;
    let began = Instant::now();
    let drain = |worker| -> Outcome<usize> {
        let (mut connection, mut total) = (server.connect()?, 0);
        loop {
            match connection.work(kind, worker)? {
                0 => return Ok(total),
                count => total += count,
            }
        }
    };
    let acknowledged = thread::scope(|scope| {
        let workers: Vec<_> = (0..WORKERS).map(|worker| scope.spawn(move || drain(worker))).collect();
        workers.into_iter().map(|worker| worker.join().expect("no panic")).sum::<Outcome<usize>>()
    })?;
    if acknowledged != events {
        return Err(format!("{kind:?} confirmed {acknowledged} of {events} events").into());
    }
    Ok(events as f64 / began.elapsed().as_secs_f64())
}

fn main() -> Outcome<()> {
    let program = env::args().nth(1).ok_or("usage: groups-bench PROGRAM [EVENTS] [ROUNDS]")?;
    let number = |index, default| env::args().nth(index).map_or(Ok(default), |text| text.parse::<usize>());
    let (events, rounds) = (number(2, 500_000)?.next_multiple_of(1_000), number(3, 5)?.max(1));
    let (kinds, mut rates) = ([Kind::Redis, Kind::Ours, Kind::OursWithKeys], Vec::new());
    for _ in 0..rounds {
        rates.push(kinds.iter().map(|kind| measure(*kind, &program, events)).collect::<Outcome<Vec<_>>>()?);
    }
    let spread = |value: &dyn Fn(&[f64]) -> f64| {
        let mut values: Vec<_> = rates.iter().map(|round| value(round)).collect();
        values.sort_by(f64::total_cmp);
        (values[rounds / 2], values[0], values[rounds - 1])
    };
    for (index, kind) in kinds.iter().enumerate() {
        let ((rate, ..), (ratio, min, max)) = (spread(&|it| it[index]), spread(&|it| it[index] / it[0]));
        println!("{kind:?}: {rate:.0} events/s, {ratio:.2} times Redis ({min:.2} to {max:.2})");
    }
    Ok(())
}
