//! Every kind of request, with large bodies, large answers and readers that stall, against a server in a
//! process of its own. Its memory must stay within twice its budget, and come back.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use disruptor_api::wire::{Frame, Frames, OK, VERSION};
use disruptor_server::Served;
use disruptor_service::{Context, disruptor, state_as_json};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::to_raw_value;
use socket2::{Domain, Socket, Type};
use testkit::{LONG, Process, until, write_file};
use tungstenite::{Message, WebSocket};

use crate::client::{Json, call, get, local, new_directory};

const TEST: &str = "overload::no_kind_of_request_takes_the_server_beyond_twice_its_budget";
const DIRECTORY_VARIABLE: &str = "OVERLOAD_DIRECTORY";
const API: &str = "/api/v1/disruptor";
const MIB: usize = 1 << 20;
const BUDGET: usize = 64 * MIB;

/// Each kind of request asks for about this much, so that it alone would break the cap.
const DEMAND: usize = 5 * BUDGET / 2;

/// The size of each large body and answer.
const LARGE: usize = 1_000_000;

disruptor! {
    struct Padder;
    event: Slot;
    input: order: String;
    reply: padding: Vec<u8>;
    pad(&order, &mut padding, context) { state: Single } = pad;
    count(&order) { state: Part, shard: |slot| slot.order.len().to_string() } = |_, _| ();
    < journal -> pad -> [count; 2] >
}

#[derive(Default)]
struct Slot {
    order: String,
    padding: Vec<u8>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Single;

#[derive(Clone, Serialize, Deserialize)]
struct Part;

state_as_json!(Single, Part);

/// An order is the size of its reply, and then spaces. In a session, the padding becomes a message instead.
#[expect(clippy::ptr_arg, reason = "a handler takes the types of its fields")]
fn pad(_: &mut Single, order: &String, padding: &mut Vec<u8>, context: &mut Context) {
    let bytes = order.split(' ').next().and_then(|size| size.parse().ok()).unwrap_or(0);
    match context.session() {
        Some(session) => context.send(session, &"x".repeat(bytes)),
        None => padding.resize(bytes, b'x'),
    }
}

/// Runs in the child process, until the parent kills it or exits.
fn serve(directory: &Path) {
    let config = format!(
        "server: {{memory: {} MiB}}\n\
         pipelines: [{{name: orders}}, {{name: letters, stages: {{fail: {{map: 'error(\"no\")'}}}}}}]\n",
        BUDGET / MIB
    );
    write_file(directory.join("server.yaml"), config);
    // An unoptimized build copies finished JSON far faster than it escapes a string.
    let half = to_raw_value(&"x".repeat(LARGE / 2)).expect("JSON");
    let copy = half.clone();
    let padder = Served::new(Padder { pad: Single, count: Part }.service().sessions(LONG))
        .named_query("single", move |_: &Single, size: usize| vec![half.clone(); 2 * size / LARGE])
        .named_query_workers(
            "shard",
            move |_: &Part, size: &usize| vec![copy.clone(); size / LARGE],
            |parts| parts,
        );
    let builder = local(directory.join("data"));
    let server = builder.config(directory.join("server.yaml")).service("padder", padder).start();
    println!("\naddress {}", server.as_ref().expect("started").address());
    std::io::stdin().read_to_end(&mut Vec::new()).expect("read");
}

struct Rig {
    process: Process,
    address: SocketAddr,
    /// Numbers the clients and the idempotency keys.
    numbers: Mutex<u128>,
}

impl Rig {
    fn start(directory: &Path) -> Self {
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command
            .args(["--exact", TEST, "--nocapture", "--include-ignored"])
            .env(DIRECTORY_VARIABLE, directory);
        let mut process = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let address = std::iter::repeat_with(|| process.line())
            .find_map(|line| line.strip_prefix("address ")?.parse().ok())
            .expect("an address");
        Self { process, address, numbers: Mutex::new(0) }
    }

    fn next_number(&self) -> u128 {
        let mut numbers = self.numbers.lock().expect("no panic");
        *numbers += 1;
        *numbers
    }

    /// Returns a size from the process's status, without the pages of the program's own file.
    fn resident(&self, key: &str) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.id())).expect("it runs");
        let bytes = |key: &str| {
            let value = status.lines().find_map(|line| line.strip_prefix(key)).expect("it runs");
            value.trim().trim_end_matches(" kB").parse::<usize>().expect("a size") << 10
        };
        bytes(key) - bytes("RssFile:")
    }

    fn memory(&self) -> Value {
        get(self.address, "/api/v1/overview").json()["memory"].take()
    }

    fn used(&self, purpose: &str) -> usize {
        self.memory()["used"][purpose].as_u64().expect("a size") as usize
    }

    fn has_alert(&self) -> bool {
        let alerts = get(self.address, "/api/v1/alerts").json();
        alerts.as_array().expect("a list").iter().any(|alert| alert["kind"] == "memory")
    }

    /// Runs one kind of requests, and checks the cap while the clients that it returns are still connected.
    fn check<T>(&self, kind: &str, requests: impl FnOnce() -> T) {
        let clients = requests();
        // The server is done with what it can do once it takes no more processor time.
        let ticks = || {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.process.id())).expect("it runs");
            let fields = stat.rsplit(')').next().expect("fields").split_whitespace();
            fields.skip(11).take(2).map(|ticks| ticks.parse::<u64>().expect("a number")).sum::<u64>()
        };
        until("the server rests", || {
            let before = ticks();
            thread::sleep(Duration::from_millis(200));
            ticks() <= before + 1
        });
        let peak = self.resident("VmHWM:");
        println!("{kind}: at most {} MiB", peak / MIB);
        assert!(peak <= 2 * BUDGET, "{kind} took the server to {} MiB", peak / MIB);
        drop(clients);
        until("the requests are released", || self.used("requests") == 0 && self.memory()["waiting"] == 0);
    }

    /// Connects with a small receive buffer, so that the kernel takes little of an unread answer.
    fn connect(&self) -> TcpStream {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        socket.set_recv_buffer_size(16 << 10).and(socket.set_read_timeout(Some(LONG))).expect("set");
        socket.connect(&self.address.into()).expect("connected");
        socket.into()
    }

    /// Opens connections that each send a request several times, and read nothing.
    fn stall(&self, connections: usize, repeats: usize, request: &str, body: &str) -> Vec<TcpStream> {
        let (method, path) = request.split_once(' ').expect("a method");
        let length = body.len();
        let text = format!(
            "{method} {API}/{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        let open = |_| {
            let mut stream = self.connect();
            stream.write_all(text.repeat(repeats).as_bytes()).expect("sent");
            stream
        };
        (0..connections).map(open).collect()
    }

    /// Sends requests with new keys from several threads. A refusal for lack of memory is fine.
    fn post(&self, count: usize, path: &str, body: &str) {
        const THREADS: usize = 8;
        let post = || {
            let key = format!("Idempotency-Key: {:0500}", self.next_number());
            let response = call(self.address, &format!("POST {API}/{path}"), &[&key], body.as_bytes());
            assert!(response.status == 200 || response.text().contains("memory_full"), "{}", response.text());
        };
        thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| (0..count / THREADS).for_each(|_| post()));
            }
        });
    }

    /// Opens a WebSocket, and sends a hello and these frames.
    fn open<'a>(&self, frames: impl IntoIterator<Item = Frame<'a>>) -> WebSocket<TcpStream> {
        let url = format!("ws://{}{API}/padder/connect", self.address);
        let (mut socket, _) = tungstenite::client(url, self.connect()).expect("connected");
        let client = self.next_number();
        let hello =
            Frame::Hello { version: VERSION, client, since: None, silence_millis: 60_000, last_reply: None };
        let mut message = Vec::new();
        [hello].into_iter().chain(frames).for_each(|frame| frame.encode(&mut message));
        socket.send(Message::binary(message)).expect("sent");
        socket
    }
}

/// Queries with equal timeouts run as one batch.
fn queries<'a>(
    name: &'a str,
    body: &'a str,
    count: usize,
    are_alike: bool,
) -> impl Iterator<Item = Frame<'a>> {
    (0..count as u32).map(move |number| {
        let timeout_millis = 60_000 + if are_alike { 0 } else { number };
        Frame::Query { number: number.into(), after: -1, timeout_millis, name, body: body.as_bytes() }
    })
}

fn calls(input: &str, count: usize) -> impl Iterator<Item = Frame<'_>> {
    (0..count as u64).map(|number| Frame::Call { number, input: input.as_bytes() })
}

/// Reads the outcomes of requests, which must all have succeeded, and returns their numbers in order.
fn read_outcomes(socket: &mut WebSocket<TcpStream>, count: usize) -> Vec<u64> {
    let mut numbers = Vec::new();
    while numbers.len() < count {
        for frame in Frames::new(&socket.read().expect("a message").into_data()) {
            match frame.expect("a frame") {
                Frame::Reply(outcome) | Frame::Answer(outcome) if outcome.status == OK => {
                    numbers.push(outcome.number)
                }
                Frame::Welcome { .. } | Frame::Heartbeat { .. } => {}
                frame => panic!("{frame:?}"),
            }
        }
    }
    numbers.sort_unstable();
    numbers
}

#[test]
#[ignore = "moves gigabytes, and waits 15 s for an alert to end"]
fn no_kind_of_request_takes_the_server_beyond_twice_its_budget() {
    if let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) {
        return serve(Path::new(&directory));
    }
    let scratch = new_directory();
    let rig = Rig::start(&scratch);
    let (count, size) = (DEMAND / LARGE, LARGE.to_string());
    let event = format!("\"{}\"", "x".repeat(LARGE));
    assert!(!rig.has_alert());

    rig.check("large calls", || rig.post(count, "padder/call", &format!("0{}", " ".repeat(LARGE))));
    rig.check("large replies that are stored for retries", || rig.post(count, "padder/call", &size));
    assert!(rig.has_alert(), "stored replies were dropped");
    rig.check("unread replies", || rig.stall(count / 8, 8, "POST padder/call", &size));
    rig.check("unread replies on WebSockets", || {
        Vec::from_iter((0..8).map(|_| rig.open(calls(&size, count / 4))))
    });
    rig.check("unread messages", || {
        let session = || [Frame::Resume { session: None, received: 0, time: 0 }].into_iter();
        Vec::from_iter((0..count / 8).map(|_| {
            let socket = rig.open(session().chain(calls(&size, 8)));
            rig.post(8, "padder/call", "0");
            socket
        }))
    });

    for name in ["single", "shard"] {
        let large = (4 * LARGE).to_string();
        rig.check("unread answers", || rig.stall(count / 8, 4, &format!("POST padder/query/{name}"), &large));
        rig.check("unread answers on WebSockets", || {
            [true, false].map(|are_alike| rig.open(queries(name, &size, count, are_alike)))
        });
        rig.check("answers to a client that reads", || {
            let numbers = read_outcomes(&mut rig.open(queries(name, &size, 40, name == "single")), 40);
            assert!(numbers.into_iter().eq(0..40));
        });
    }

    rig.check("large events", || rig.post(count, "orders/events", &event));
    rig.check("stalled readers", || rig.stall(count, 1, "GET orders/events?from=0", ""));
    call(rig.address, &format!("PUT {API}/orders/groups/work"), &[], b"{}").expect(201);
    rig.check("unread pulls", || rig.stall(count / 4, 1, "POST orders/groups/work/pull?max=100", ""));
    rig.check("dead letters", || rig.post(8, "letters/events?until=fail", &event));
    rig.check("unread dead letters", || rig.stall(count / 8, 1, "GET letters/dead", ""));

    until("the alert ends", || !rig.has_alert());
    until("the memory has come back", || rig.used("slots") == 0 && rig.resident("VmRSS:") < BUDGET);
}
