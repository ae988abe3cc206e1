//! Kills a served service with SIGKILL while clients retry their calls, and compares everything that the
//! service did with a simple model. `KILLS=200` makes the run longer.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use disruptor_server::{Served, Server};
use disruptor_service::{BoxError, Context, State, disruptor, stored_as_json};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use testkit::{Process, until};

use crate::client::{Json, Starting, call_on, connect, curl, get, new_directory};

const TEST: &str = "killed_service::replies_balances_timers_and_outputs_survive_sigkill";
const DATA_VARIABLE: &str = "KILLED_SERVICE_DATA";
const ESCROW: &str = "/api/v1/disruptor/escrow";
const CLIENTS: u64 = 4;
const OPENING_BALANCES: [i64; 4] = [100; 4];

disruptor! {
    struct Escrow;
    event: Slot;
    input: order: Order;
    reply: outcome: Outcome;
    book(&order, &mut outcome, context) { state: Book } = Book::apply;
    < journal -> book >
}

#[derive(Default)]
struct Slot {
    order: Order,
    outcome: Outcome,
}

/// Either withdraws an amount from an account and holds it, or pays an earlier hold into an account. An
/// unclaimed hold is refunded when its timer fires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Order {
    id: u64,
    account: usize,
    amount: i64,
    hold_millis: u64,
    claims: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Outcome {
    ok: bool,
    balance: i64,
    nanos: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Output {
    Held(u64),
    Claimed(u64),
    Expired(u64),
}

stored_as_json!(Order, Outcome, Output);

#[derive(Clone, Serialize, Deserialize)]
struct Book {
    balances: [i64; 4],
    holds: BTreeMap<u64, (usize, i64)>,
}

impl Book {
    fn apply(&mut self, order: &Order, outcome: &mut Outcome, context: &mut Context) {
        let balance = &mut self.balances[order.account];
        let mut ok = false;
        if let Some(hold) = order.claims {
            if let Some((_, amount)) = self.holds.remove(&hold) {
                (*balance, ok) = (*balance + amount, true);
                context.cancel_timer(hold);
                context.emit(&Output::Claimed(hold));
            }
        } else if *balance >= order.amount {
            (*balance, ok) = (*balance - order.amount, true);
            self.holds.insert(order.id, (order.account, order.amount));
            // Add the id in nanoseconds, so that no two timers are due at the same time.
            let delay = Duration::from_millis(order.hold_millis) + Duration::from_nanos(order.id);
            context.set_timer_after(order.id, delay);
            context.emit(&Output::Held(order.id));
        }
        *outcome = Outcome { ok, balance: *balance, nanos: context.time_nanos() };
    }
}

impl State for Book {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        Ok(serde_json::to_writer(into, self)?)
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        *self = serde_json::from_slice(bytes)?;
        Ok(())
    }

    fn on_timer(&mut self, id: u64, context: &mut Context) {
        let (account, amount) = self.holds.remove(&id).expect("a timer fires once, and not after a claim");
        self.balances[account] += amount;
        context.emit(&Output::Expired(id));
    }
}

/// Runs in the child process, until the parent kills it or exits.
fn serve(data: &Path) {
    let book = Book { balances: OPENING_BALANCES, holds: BTreeMap::new() };
    let escrow = Served::new(Escrow { book }.service().snapshot_every(40))
        .query(|book: &Book, _: Value| (book.balances, book.holds.len()));
    let server = Server::builder().bind("127.0.0.1:0").data(data).service("escrow", escrow);
    let server = server.started();
    println!("\naddress {}", server.address());
    std::io::stdin().read_to_end(&mut Vec::new()).expect("read");
}

fn spawn(data: &Path) -> Process {
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    command.args(["--exact", TEST, "--nocapture"]).env(DATA_VARIABLE, data);
    Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()))
}

fn address_of(program: &mut Process) -> SocketAddr {
    loop {
        if let Some(address) = program.line().strip_prefix("address ") {
            return address.parse().expect("an address");
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
struct Response {
    sequence: i64,
    reply: Outcome,
}

/// Sends a call until it gets a reply. `address` is `None` while no server runs.
fn call(address: &RwLock<Option<SocketAddr>>, order: &Order) -> Response {
    let (key, body) = (format!("Idempotency-Key: order-{}", order.id), json!(order).to_string());
    let attempt = || {
        // Hold the lock while connecting, so that the server can't be killed meanwhile. Another test could
        // then take over its port, and receive this request.
        let stream = address.read().expect("no panic").and_then(|it| connect(it).ok())?;
        let response = call_on(&stream, &format!("POST {ESCROW}/call"), &[&key], body.as_bytes()).ok()?;
        let (status, body) = (response.status, response.text());
        assert!([200, 503, 504].contains(&status), "{status} {body}");
        assert!(!body.contains("service_failed"), "{body}");
        serde_json::from_str(body).ok()
    };
    let mut response = None;
    until("a reply", || {
        response = attempt();
        response.is_some()
    });
    response.expect("a reply")
}

/// Applies the calls in the order of their sequences, checks each reply, and returns the final balances and
/// all outputs.
fn model(calls: &[(Order, Response)]) -> ([i64; 4], Vec<Output>) {
    let (mut balances, mut outputs, mut time) = (OPENING_BALANCES, Vec::new(), 0);
    // The open holds with their deadlines.
    let mut holds: Vec<(u64, Order)> = Vec::new();
    for call in calls.iter().map(Some).chain([None]) {
        let now = call.map_or(u64::MAX, |(_, response)| response.reply.nanos);
        assert!(now >= std::mem::replace(&mut time, now), "time went backwards at {call:?}");
        holds.sort_by_key(|(deadline, _)| *deadline);
        for (_, hold) in holds.extract_if(.., |(deadline, _)| *deadline <= now) {
            balances[hold.account] += hold.amount;
            outputs.push(Output::Expired(hold.id));
        }
        let Some((order, response)) = call else { break };
        let claimed = holds.iter().position(|(_, hold)| Some(hold.id) == order.claims);
        let is_held = order.claims.is_none() && balances[order.account] >= order.amount;
        if let Some((_, hold)) = claimed.map(|index| holds.remove(index)) {
            balances[order.account] += hold.amount;
            outputs.push(Output::Claimed(hold.id));
        } else if is_held {
            balances[order.account] -= order.amount;
            holds.push((now + order.hold_millis * 1_000_000 + order.id, *order));
            outputs.push(Output::Held(order.id));
        }
        let expected =
            Outcome { ok: is_held || claimed.is_some(), balance: balances[order.account], nanos: now };
        assert_eq!(response.reply, expected, "{order:?} at {}", response.sequence);
    }
    (balances, outputs)
}

#[test]
fn replies_balances_timers_and_outputs_survive_sigkill() {
    if let Some(data) = std::env::var_os(DATA_VARIABLE) {
        return serve(Path::new(&data));
    }
    let kills = std::env::var("KILLS").map_or(6, |kills| kills.parse().expect("a number"));
    let scratch = new_directory();
    let (address, answered, has_ended) = (RwLock::new(None), AtomicU64::new(0), AtomicBool::new(false));
    let client = |number: u64| {
        let mut random = fastrand::Rng::with_seed(testkit::seed(number));
        let mut calls = Vec::<(Order, Response)>::new();
        while !has_ended.load(Ordering::Relaxed) {
            let earlier = random.choice(calls.iter().rev().take(3)).copied();
            let order = Order {
                id: calls.len() as u64 * CLIENTS + number,
                account: random.usize(..4),
                amount: random.i64(1..30),
                hold_millis: random.u64(1..150),
                claims: earlier.filter(|_| random.bool()).map(|(order, _)| order.id),
            };
            calls.push((order, call(&address, &order)));
            // Retrying an old call returns the original reply, no matter how many times the server has been
            // killed since.
            if let Some((order, response)) = random.choice(&calls).filter(|_| random.u8(..8) == 0) {
                assert_eq!(call(&address, order), *response, "the retry of {order:?}");
            }
            answered.fetch_add(1, Ordering::Relaxed);
        }
        calls
    };
    let (mut calls, _program, server) = thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|number| scope.spawn(move || client(number))).collect();
        let mut random = fastrand::Rng::with_seed(testkit::seed(kills));
        for kill in 0..kills {
            let mut program = spawn(&scratch);
            if kill % 4 == 3 {
                // This kill lands somewhere in the startup or the recovery.
                thread::sleep(Duration::from_micros(random.u64(..40_000)));
                continue;
            }
            *address.write().expect("no panic") = Some(address_of(&mut program));
            let goal = answered.load(Ordering::Relaxed) + random.u64(10..80);
            until("more replies", || answered.load(Ordering::Relaxed) >= goal);
            *address.write().expect("no panic") = None;
        }
        let mut program = spawn(&scratch);
        let server = address_of(&mut program);
        *address.write().expect("no panic") = Some(server);
        has_ended.store(true, Ordering::Relaxed);
        let calls = clients.into_iter().flat_map(|client| client.join().expect("no panic"));
        (calls.collect::<Vec<_>>(), program, server)
    });
    calls.sort_by_key(|(_, response)| response.sequence);
    let (balances, outputs) = model(&calls);

    let logged = get(server, &format!("{ESCROW}/events")).ok_lines();
    let logged: Vec<_> = logged.iter().map(|event| json!([event["sequence"], event["data"]])).collect();
    let sent: Vec<_> = calls.iter().map(|(order, response)| json!([response.sequence, order])).collect();
    assert_eq!(logged, sent, "the log has each call once");
    let state = || curl(server, &format!("{ESCROW}/query"), "{}").ok_json()["reply"].take();
    until("all timers to fire", || state()[1] == 0);
    assert_eq!(state()[0], json!(balances));
    let emitted = || get(server, &format!("{ESCROW}-outputs/events?bare=true")).ok_lines();
    until("the last outputs", || emitted().len() >= outputs.len());
    assert_eq!(json!(emitted()), json!(outputs));
    let status = get(server, &format!("{ESCROW}/service")).json();
    assert!(status["snapshot"].is_object(), "the recoveries used snapshots: {status}");
    println!("{kills} kills, {} calls, {} outputs", calls.len(), outputs.len());
}
