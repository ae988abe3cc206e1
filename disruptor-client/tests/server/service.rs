//! Calls that share one connection: from threads and tasks, through failures, and without WebSockets.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use disruptor_client::api::wire::{Frame, Frames, Outcome, VERSION};
use disruptor_client::{Client, Code, ConnectionFault, ConnectionPhase, Error, Pending, Service};
use disruptor_server::{Builder, Role, Served, Server, Token};
use disruptor_service::{disruptor, state_as_json};
use disruptor_shape::{Format, Shape};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use testkit::{LONG, free_port, scaled, until, within};

use super::{listen, read_request};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Total(i64);

state_as_json!(Total);

fn add(state: &mut Total, amount: &i64, total: &mut i64) {
    state.0 += amount;
    *total = state.0;
}

disruptor! {
    struct Counter;
    input: amount: i64;
    reply: total: i64;
    count(&amount, &mut total) { state: Total } = add;
    < journal -> count >
}

fn builder(data: &Path, address: &str) -> Builder {
    let counter = Served::new(Counter { count: Total(0) }.service()).query(|total: &Total, (): ()| total.0);
    let counter = counter.named_query("echo", |_: &Total, text: String| text);
    Server::builder().bind(address).data(data).service("counter", counter)
}

fn start() -> (tempfile::TempDir, Server) {
    let scratch = tempfile::tempdir().expect("a directory");
    let server = builder(scratch.path(), "127.0.0.1:0").start().expect("started");
    (scratch, server)
}

fn patient(address: SocketAddr) -> Client {
    Client::builder(address.to_string()).retry_for(LONG).build().expect("a URL")
}

fn counter(address: SocketAddr) -> Service {
    patient(address).service("counter")
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime")
}

#[track_caller]
fn wait<R: DeserializeOwned>(pending: Pending<R>) -> R {
    pending.wait().expect("a reply").reply
}

/// Adds the amounts 1 to `calls` without waiting.
fn send_all(counter: &Service, calls: i64) -> Vec<Pending<i64>> {
    (1..=calls).map(|amount| counter.send(&amount).expect("JSON")).collect()
}

/// Checks that each amount was added once, and in order.
fn check_all(pending: Vec<Pending<i64>>) {
    for (amount, pending) in (1..).zip(pending) {
        assert_eq!(wait(pending), amount * (amount + 1) / 2);
    }
}

/// Passes on at most this many bytes to the server and to the client, and then cuts the connection.
fn pass(client: TcpStream, server: SocketAddr, limits: [u64; 2]) {
    let Ok(server) = TcpStream::connect(server) else { return };
    thread::scope(|scope| {
        for ((from, mut to), limit) in [(&client, &server), (&server, &client)].into_iter().zip(limits) {
            scope.spawn(move || {
                let _ = to.set_nodelay(true).and_then(|()| std::io::copy(&mut from.take(limit), &mut to));
                let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
            });
        }
    });
}

#[derive(Default, Serialize, Deserialize)]
struct Deposit {
    account: String,
    amount: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Statement {
    account: String,
    total: i64,
}

disruptor_service::stored_as_binary!(Deposit, Statement);

disruptor! {
    struct Savings;
    input: deposit: Deposit;
    reply: statement: Statement;
    book(&deposit) -> statement { state: Total } = |total, deposit| {
        total.0 += deposit.amount;
        Statement { account: deposit.account.clone(), total: total.0 }
    };
    < journal -> book >
}

#[test]
fn binary_and_json_clients_call_the_same_service() {
    within("the calls are answered", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let savings =
            Served::new(Savings { book: Total(0) }.service()).query(|total: &Total, (): ()| total.0);
        let parse = |body: &[u8]| Ok(str::from_utf8(body)?.parse()?);
        let custom = Served::with_formats(Counter { count: Total(0) }.service(), parse, |total| total);
        let server =
            builder(scratch.path(), "127.0.0.1:0").service("savings", savings).service("custom", custom);
        let server = server.start().expect("started");
        let client = patient(server.address());
        let (json, binary) = (client.service("savings"), client.service("savings").binary());
        let deposit = Deposit { account: "anna".to_owned(), amount: 5 };
        for (service, total) in [(&binary, 5), (&json, 10), (&binary, 15)] {
            let statement = service.call::<Statement>(&deposit).expect("a reply").reply;
            assert_eq!(statement, Statement { account: "anna".to_owned(), total });
        }
        assert_eq!(wait(binary.send_query::<i64>(&()).expect("JSON")), 15);

        let refusal = |service: &Service| service.call::<i64>(&7).expect_err("it is refused").to_string();
        assert!(refusal(&binary).contains("the service's own type"), "{}", refusal(&binary));
        assert!(refusal(&client.service("custom").binary()).contains("takes no binary calls"));
        let unread = binary.call::<String>(&deposit).expect_err("the reply has another type").to_string();
        assert!(unread.contains("`reply` is a struct, and would be read as string"), "{unread}");
        assert_eq!(json.query::<i64>(&()).expect("an answer").reply, 15);
    });
}

/// Serde writes `Pay` with the number of `Refund`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
enum Order {
    #[default]
    Nothing,
    Ticks(Vec<()>),
    Inner(Box<Order>),
    #[serde(skip)]
    #[expect(dead_code, reason = "it only shifts the numbers")]
    Internal,
    Pay(u64),
    Refund(u64),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Note(u64);

disruptor_service::stored_as_binary!(Order);
disruptor_service::stored_as_json!(Note);

disruptor! {
    struct Orders;
    input: order: Order;
    reply: echo: Order;
    book(&order) -> echo { state: Total } = |_, _| Order::Pay(1);
    < journal -> book >
}

disruptor! {
    struct Notes;
    input: note: Note;
    reply: count: i64;
    book(&note) -> count { state: Total } = |total, _| total.0;
    < journal -> book >
}

#[test]
fn a_binary_value_that_would_be_read_as_another_is_refused() {
    within("the calls are answered", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = builder(scratch.path(), "127.0.0.1:0")
            .service("orders", Served::new(Orders { book: Total(0) }.service()))
            .service("notes", Served::new(Notes { book: Total(0) }.service()));
        let server = server.start().expect("started");
        let client = patient(server.address());
        let orders = client.service("orders").binary();
        let deep = (0..200).fold(Order::Nothing, |inner, _| Order::Inner(Box::new(inner)));
        let refusals = [
            (orders.call::<Order>(&Order::Pay(5)), "`input.Pay` has the position of `Refund`"),
            (orders.call::<Order>(&deep), "nested too deeply"),
            (orders.call::<Order>(&Order::Ticks(vec![(); 100_000])), "too many elements"),
            (orders.call::<Order>(&Order::Ticks(vec![(); 1_000])), "would read back as a different value"),
            (client.service("notes").binary().call::<Order>(&Note(1)), "`stored_as_json!`"),
        ];
        for (outcome, cause) in refusals {
            let error = outcome.expect_err(cause).to_string();
            assert!(error.contains(cause), "{error}");
        }
    });
}

#[test]
fn a_binary_call_that_would_be_misread_is_refused_before_it_is_applied() {
    #[derive(Serialize)]
    struct Shifted {
        #[serde(skip_serializing_if = "String::is_empty")]
        account: String,
        amount: i64,
    }
    #[derive(Debug, Deserialize)]
    #[expect(dead_code, reason = "it is never read")]
    struct Unsigned {
        account: String,
        total: u64,
    }
    within("the calls end", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let savings = Served::new(Savings { book: Total(0) }.service());
        let server = builder(scratch.path(), "127.0.0.1:0").service("savings", savings).start();
        let server = server.expect("started");
        // Each handle is new, so its call comes before the first welcome.
        let new = |name| Client::new(server.address().to_string()).expect("a URL").service(name).binary();
        let runtime = runtime();
        let shifted = Shifted { account: String::new(), amount: 1 };
        for (error, cause) in [
            (new("counter").call::<i64>(&10_u64).err(), "`input` must be i64, and is u64"),
            (new("counter").session().call::<u64>(&5).err(), "`reply` is i64, and would be read as u64"),
            (runtime.block_on(new("counter").call_async::<i64>(&2_u8)).err(), "and is u8"),
            (new("savings").call::<Statement>(&shifted).err(), "`input.amount` has the position of"),
            (new("savings").call::<Unsigned>(&Deposit::default()).err(), "`reply.total` is i64"),
        ] {
            let error = error.expect(cause);
            assert!(matches!(error, Error::Data { .. }) && error.text().contains(cause), "{error}");
        }
        assert_eq!(runtime.block_on(new("counter").call_async::<i32>(&5)).expect("it fits").reply, 5);
        let missing = new("countre").send::<i64>(&5).expect("only the outcome fails").wait();
        assert_eq!(missing.expect_err("no such service").code(), Some(Code::PipelineNotFound));
    });
}

#[test]
fn binary_calls_follow_the_types_of_each_welcome() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Old {
        Add(u32),
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum New {
        Add(u64),
        Clear,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Other {
        Add(i64),
    }
    let (old, new) = (Shape::read_by::<Old>(Format::Binary), Shape::read_by::<New>(Format::Binary));
    let other = Shape::read_by::<Other>(Format::Binary);
    // Each server replies to one call with its input, or else ends once the call has arrived.
    let servers = [
        ([&old, &old], true),
        ([&new, &new], true),
        ([&new, &new], true),
        ([&new, &new], false),
        ([&new, &other], true),
        ([&new, &new], false),
        ([&other, &new], true),
    ];
    let servers = servers.map(|(types, replies)| (serde_json::to_vec(&types).expect("JSON"), replies));
    let address = listen(move |stream, number| {
        let (types, replies) = &servers[number];
        let (mut socket, mut message) = (tungstenite::accept(stream).expect("a WebSocket"), Vec::new());
        Frame::Welcome { version: VERSION, credit: 9, max_message_bytes: 0, sequence: 0, types }
            .encode(&mut message);
        socket.read().and_then(|_| socket.send(message.into())).expect("a hello");
        let mut reply = Vec::new();
        while reply.is_empty() {
            let Ok(message) = socket.read().map(|it| it.into_data()) else { return };
            if let Some(Ok(Frame::BinaryCall { number, input })) = Frames::new(&message).last() {
                Frame::Reply(Outcome::reply(number, 0, input)).encode(&mut reply);
            }
        }
        if *replies {
            socket.send(reply.into()).expect("sent");
        }
    });
    within("the calls end", move || {
        let echo = counter(address).binary();
        let await_end = || until("the link ends", || echo.connection_state().phase == ConnectionPhase::Idle);
        assert_eq!(echo.call::<New>(&New::Add(1)).expect("an older build").reply, New::Add(1));
        await_end();
        assert_eq!(echo.call::<New>(&New::Clear).expect("the next build knows it").reply, New::Clear);
        await_end();
        assert_eq!(echo.call::<Old>(&Old::Add(2)).expect("an older client").reply, Old::Add(2));
        await_end();
        let unread = echo.call::<New>(&New::Add(3)).expect_err("the reply has changed").to_string();
        assert!(unread.contains("the call was applied") && unread.contains("`reply.Add` is i64"), "{unread}");
        await_end();
        let withheld = echo.call::<New>(&New::Add(4)).expect_err("the input has changed");
        assert_eq!(withheld.code(), Some(Code::OutcomeUnknown), "{withheld}");
        assert_eq!(echo.call::<New>(&Other::Add(0)).expect("the new type").reply, New::Add(0));
    });
}

#[test]
fn json_that_would_change_a_value_is_refused_on_every_way() {
    // No server listens, so only a refusal before the request can be `Error::Data`.
    let client = Client::builder(format!("127.0.0.1:{}", free_port())).retry_for(Duration::ZERO);
    let client = client.build().expect("a URL");
    let (service, pipeline, value) = (client.service("a"), client.pipeline("a"), [Some(f64::NAN)]);
    for error in [
        service.send::<i64>(&value).err(),
        service.request().id("a").call::<i64>(&value).err(),
        service.query::<i64>(&value).err(),
        service.binary().send_query::<i64>(&value).err(),
        pipeline.publish(&value).err(),
        pipeline.publish_all([value]).err(),
        pipeline.resend_with(0, &value).err(),
        client.publish_to_several(&[("a", vec![value])].into(), None).err(),
    ] {
        assert!(
            matches!(&error, Some(Error::Data { reason, .. }) if reason.contains("[0]` is NaN")),
            "{error:?}"
        );
    }
}

#[test]
fn binary_calls_are_applied_once_through_cut_connections() {
    within("the calls are answered", || {
        let (_scratch, server) = start();
        let address = server.address();
        let proxy = listen(move |client, _| pass(client, address, [u64::MAX, 4_000]));
        let counter = counter(proxy).binary();
        // The replies in flight must fit into what one connection passes.
        for first in (1..=1_000).step_by(50) {
            let pending: Vec<_> = (0..50).map(|_| counter.send::<i64>(&1_i64).expect("postcard")).collect();
            let totals = pending.into_iter().map(wait);
            assert!(totals.eq(first..first + 50));
        }
    });
}

#[test]
fn threads_and_tasks_share_one_connection_which_ends_with_the_client() {
    within("the calls are answered", || {
        let (_scratch, server) = start();
        static OPENED: AtomicUsize = AtomicUsize::new(0);
        static CLOSED: AtomicUsize = AtomicUsize::new(0);
        let address = server.address();
        let proxy = listen(move |client, _| {
            OPENED.fetch_add(1, SeqCst);
            pass(client, address, [u64::MAX; 2]);
            CLOSED.fetch_add(1, SeqCst);
        });
        let client = Client::new(proxy.to_string()).expect("a URL");
        let counter = client.service("counter");
        // These are more calls than the credit allows at once.
        check_all(send_all(&counter, 5_000));
        let before = wait(counter.send_query::<i64>(&()).expect("JSON"));

        let calling = |_| {
            let counter = client.clone().service("counter");
            thread::spawn(move || [(); 10].map(|()| counter.call::<i64>(&1).expect("a reply").reply))
        };
        let threads: Vec<_> = (0..8).map(calling).collect();
        let runtime = runtime();
        let spawn = |counter: Service| runtime.spawn(async move { counter.call_async::<i64>(&1).await });
        let tasks: Vec<_> = (0..5_000).map(|_| spawn(counter.clone())).collect();
        let finish =
            |task| runtime.block_on::<tokio::task::JoinHandle<Result<_, Error>>>(task).expect("no panic");
        let mut totals: Vec<_> = tasks.into_iter().map(|task| finish(task).expect("a reply").reply).collect();
        totals.extend(threads.into_iter().flat_map(|thread| thread.join().expect("no panic")));
        totals.sort_unstable();
        assert_eq!(totals, Vec::from_iter(before + 1..=before + 5_080));
        assert_eq!(
            runtime.block_on(counter.query_async::<i64>(&())).expect("an answer").reply,
            before + 5_080
        );

        drop(counter.send::<i64>(&1).expect("JSON"));
        let last = counter.send::<i64>(&1).expect("JSON");
        drop((counter, client));
        assert_eq!(wait(last), before + 5_082, "dropping cancels no call");
        until("the connection ends", || CLOSED.load(SeqCst) == 1);
        assert_eq!(OPENED.load(SeqCst), 1);
    });
}

/// With many calls in flight, new ones are left to the caller's next wait.
#[test]
fn calls_that_a_busy_caller_never_waits_for_are_applied() {
    within("the calls are applied", || {
        let (_scratch, server) = start();
        let (busy, observer) = (counter(server.address()), counter(server.address()));
        let send = || busy.send::<i64>(&1).expect("JSON");
        let mut total = 0;
        for last_calls in [1, 255, 256, 257, 600] {
            (0..12).for_each(|_| _ = wait(send()));
            let mut window = VecDeque::from_iter((0..1_000).map(|_| send()));
            for _ in 0..5_000 {
                window.pop_front().expect("it is full").wait().expect("a reply");
                window.push_back(send());
            }
            window.extend((0..last_calls).map(|_| send()));
            total += 6_012 + last_calls;
            until("all calls", || observer.query::<i64>(&()).expect("answered").reply == total);
            assert_eq!(window.into_iter().map(wait).max(), Some(total));
        }
    });
}

/// A thread that has blocked several times in a row reads the socket itself, and nobody reads in between.
#[test]
fn every_way_to_wait_works_after_a_run_of_blocking_calls() {
    within("the calls are answered", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let address = format!("127.0.0.1:{}", free_port());
        let restart = || builder(scratch.path(), &address).start().expect("started");
        let mut server = restart();
        let counter = counter(server.address());
        let runtime = runtime();
        let send = || counter.send::<i64>(&1).expect("JSON");
        let mut total = 0;
        for way in 0..9 {
            for _ in 0..12 {
                total += 1;
                assert_eq!(wait(send()), total);
            }
            let (calls, last) = match way {
                0 => (1, runtime.block_on(send()).expect("a reply").reply),
                1 => (1, send().wait_within(LONG).expect("a reply").reply),
                2 => {
                    let call = send();
                    until("the reply", || call.is_ready());
                    (1, wait(call))
                }
                3 => {
                    let calls = [send(), send(), send()];
                    until("calls that nobody awaits", || {
                        counter.query::<i64>(&()).expect("answered").reply == total + 3
                    });
                    (3, calls.map(wait)[2])
                }
                // These are more calls than the credit allows at once.
                4 => (5_000, Vec::from_iter((0..5_000).map(|_| send())).pop().map_or(0, wait)),
                5 => thread::scope(|scope| {
                    let threads = [(); 3].map(|()| scope.spawn(|| [(); 10].map(|()| wait(send()))[9]));
                    (30, threads.map(|thread| thread.join().expect("no panic")).into_iter().fold(0, i64::max))
                }),
                6 => {
                    let (refused, next) = (counter.send::<i64>("no number").expect("JSON"), send());
                    assert_eq!(refused.wait().expect_err("it is refused").status(), Some(400));
                    (1, wait(next))
                }
                7 => {
                    let text = "a".repeat(500_000);
                    let echo = counter.request().named("echo").send_query::<String>(&text).expect("JSON");
                    assert!(wait(echo) == text);
                    (1, wait(send()))
                }
                _ => {
                    drop(server);
                    server = restart();
                    (1, wait(send()))
                }
            };
            total += calls;
            assert_eq!(last, total, "way {way}");
        }
    });
}

/// Its JSON panics at 13.
#[derive(Clone, Debug, Default, Deserialize)]
struct Fragile(i64);

impl Serialize for Fragile {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        assert!(self.0 != 13 || !serializer.is_human_readable(), "this panic is expected");
        serializer.serialize_newtype_struct("Fragile", &self.0)
    }
}

disruptor_service::stored_as_binary!(Fragile);

disruptor! {
    struct Unlucky;
    input: amount: i64;
    reply: total: Fragile;
    count(&amount) -> total { state: Total } = |total, amount| {
        total.0 += amount;
        Fragile(total.0)
    };
    < journal -> count >
}

#[test]
fn a_reply_whose_json_panics_fails_its_call_and_not_the_service() {
    within("the calls end", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let unlucky = Served::new(Unlucky { count: Total(0) }.service());
        let server =
            builder(scratch.path(), "127.0.0.1:0").service("unlucky", unlucky).start().expect("started");
        let client = || Client::builder(server.address().to_string());
        let patient = client().retry_for(LONG).build().expect("a URL").service("unlucky");
        assert_eq!(patient.call::<i64>(&11).expect("a reply").reply, 11);
        let hasty = client().retry_for(Duration::ZERO).build().expect("a URL").service("unlucky");
        let add = |service: &Service| service.send::<i64>(&1).expect("JSON").wait().map(|it| it.reply);
        assert_eq!(add(&hasty).expect("a reply"), 12);
        assert!(matches!(add(&hasty), Err(Error::Unreachable { was_sent: true, .. })));
        assert_eq!(add(&patient).expect("a reply"), 14);
    });
}

#[test]
fn calls_are_applied_once_although_connections_are_cut_at_random_bytes() {
    within("the calls are answered", || {
        let (_scratch, server) = start();
        static CUTS: AtomicUsize = AtomicUsize::new(0);
        let address = server.address();
        let proxy = listen(move |client, number| {
            let mut random = fastrand::Rng::with_seed(testkit::seed(number as u64));
            CUTS.fetch_add(1, SeqCst);
            let mut limits = [u64::MAX; 2];
            limits[usize::from(number % 4 != 0)] = random.u64(..20_000);
            pass(client, address, limits);
        });
        // A link that is cut within a message loses the whole message, so keep few calls in flight.
        let (counter, calls) = (counter(proxy), scaled(30_000_i64));
        let mut pending = VecDeque::new();
        for amount in 1..=calls + 200 {
            pending.extend((amount <= calls).then(|| counter.send::<i64>(&amount).expect("JSON")));
            if let oldest @ 1.. = amount - 200 {
                let reply = pending.pop_front().expect("it was sent").wait().expect("a reply").reply;
                assert_eq!(reply, oldest * (oldest + 1) / 2);
            }
        }
        assert!(CUTS.load(SeqCst) > 3);
        assert_eq!(
            self::counter(address).query::<i64>(&()).expect("an answer").reply,
            calls * (calls + 1) / 2
        );
    });
}

#[test]
fn calls_whose_replies_were_lost_get_them_from_a_restarted_server_at_another_address() {
    within("the calls are answered", || {
        let (scratch, server) = start();
        let address = server.address();
        // This proxy passes on the upgrade and the welcome, and then no reply.
        let proxy = listen(move |mut client, _| {
            let Ok(mut server) = TcpStream::connect(address) else { return };
            let (mut from, mut to) =
                (client.try_clone().expect("cloned"), server.try_clone().expect("cloned"));
            thread::spawn(move || std::io::copy(&mut from, &mut to));
            let (mut bytes, mut has_welcome) = ([0; 4096], false);
            while let Ok(length @ 1..) = server.read(&mut bytes) {
                if !std::mem::replace(&mut has_welcome, true) || bytes[..length].get(6) == Some(&129) {
                    client.write_all(&bytes[..length]).expect("sent");
                }
            }
            let _ = client.shutdown(Shutdown::Both);
        });
        let (other, waits) = (format!("127.0.0.1:{}", free_port()), Arc::new(AtomicUsize::new(0)));
        let counted = Arc::clone(&waits);
        let client = Client::builder(proxy.to_string()).other_servers([&other]).retry_for(LONG);
        let client = client.on_wait(move |_| _ = counted.fetch_add(1, SeqCst)).build().expect("URLs");
        let pending = send_all(&client.service("counter"), 100);
        let direct = counter(address);
        until("the calls are applied", || direct.query::<i64>(&()).expect("an answer").reply == 5_050);
        server.stop(LONG).expect("stopped");
        let server = builder(scratch.path(), &other).start().expect("started");
        check_all(pending);
        assert_eq!(counter(server.address()).call::<i64>(&1).expect("a reply").reply, 5_051);
        assert!(waits.load(SeqCst) > 0);
    });
}

#[test]
fn errors_are_those_of_http_and_concern_only_their_own_call() {
    let (_scratch, server) = start();
    let (client, counter) =
        (Client::new(server.address().to_string()).expect("a URL"), counter(server.address()));
    let codes = |service: &Service, input: &serde_json::Value| {
        [service.call::<i64>(input), service.request().id("a").call(input)]
            .map(|it| it.expect_err("refused").code())
    };
    assert_eq!(codes(&counter, &json!("five")), [Some(Code::InvalidInput); 2]);
    assert_eq!(codes(&counter, &json!(" ".repeat(2 << 20))), [Some(Code::TooLarge); 2]);
    assert_eq!(codes(&client.service("countre"), &json!(1)), [Some(Code::PipelineNotFound); 2]);
    assert_eq!(codes(&client.service("counter-outputs"), &json!(1)), [Some(Code::NotService); 2]);
    assert!(matches!(counter.call::<String>(&1), Err(Error::Answer { .. })));
    let unknown = counter.request().named("sum").send_query::<i64>(&()).expect("JSON").wait();
    assert_eq!(unknown.expect_err("no such query").code(), Some(Code::NotFound));
    assert_eq!(counter.call::<i64>(&1).expect("a reply").reply, 2);
}

#[test]
fn queries_of_one_burst_keep_their_own_outcomes() {
    let scratch = tempfile::tempdir().expect("a directory");
    let served = Served::new(Counter { count: Total(7) }.service())
        .query(|_: &Total, any: serde_json::Value| any.to_string().len() as i64)
        .query(|total: &Total, divisor: i64| total.0 * 6 / divisor)
        .named_query("plus", |total: &Total, amount: i64| total.0 + amount);
    let builder = Server::builder().bind("127.0.0.1:0").data(scratch.path());
    let server = builder.service("counter", served).start().expect("started");
    let counter = counter(server.address());
    let unnamed = |body| counter.send_query::<i64>(&body).expect("JSON");
    let plus = |body| counter.request().named("plus").send_query::<i64>(&body).expect("JSON");
    // These wait for the connection to open, and then share a message.
    let burst = [
        (unnamed(json!(2)), Ok(21)),
        (unnamed(json!("x")), Ok(3)),
        (unnamed(json!(0)), Err(500)),
        (unnamed(json!(3)), Ok(14)),
        (plus(json!(1)), Ok(8)),
        (plus(json!("x")), Err(400)),
        (plus(json!(2)), Ok(9)),
    ];
    let waiting = [1, 2, 3].map(|it| counter.request().named("plus").after(0).send_query::<i64>(&it));
    for (query, expected) in burst {
        let outcome = query.wait().map(|answer| answer.reply).map_err(|it| it.status().expect("a refusal"));
        assert_eq!(outcome, expected);
    }
    let [first, cancelled, last] = waiting.map(|query| query.expect("JSON"));
    assert!(cancelled.cancel());
    counter.call::<i64>(&10).expect("a reply");
    assert_eq!([first, last].map(wait), [18, 20]);
}

#[test]
fn a_query_that_fails_for_now_is_retried() {
    let (_scratch, server) = start();
    let (sender, waits) = std::sync::mpsc::channel();
    let client = Client::builder(server.address().to_string()).retry_for(LONG);
    let counter = client
        .on_wait(move |error| _ = sender.send(error.status()))
        .build()
        .expect("a URL")
        .service("counter");
    let first = counter.call::<i64>(&1).expect("a reply").sequence;
    let query = counter.request().after(first + 1).timeout(Duration::from_millis(20)).send_query::<i64>(&());
    assert_eq!(waits.recv_timeout(LONG), Ok(Some(503)));
    counter.call::<i64>(&1).expect("a reply");
    assert!(query.expect("JSON").wait().expect("an answer").sequence > first);
}

#[test]
fn a_client_that_the_service_has_forgotten_fails_its_sent_calls_and_goes_on() {
    let (_scratch, server) = start();
    let (address, problem) = (server.address(), br#"{"status": 504, "code": "outcome_unknown"}"#);
    let welcome =
        Frame::Welcome { version: VERSION, credit: 1, max_message_bytes: 0, sequence: 0, types: b"" };
    let counter = counter(listen(move |stream, number| {
        let Some(frame) = [welcome, Frame::Error { problem }].into_iter().nth(number) else {
            return pass(stream, address, [u64::MAX; 2]);
        };
        let (mut socket, mut message) = (tungstenite::accept(stream).expect("a WebSocket"), Vec::new());
        frame.encode(&mut message);
        socket.read().and_then(|_| socket.send(message.into())).expect("a hello");
        drop(socket.read());
    }));
    assert_eq!(counter.call::<i64>(&1).expect_err("it is in doubt").code(), Some(Code::OutcomeUnknown));
    assert_eq!(counter.call::<i64>(&2).expect("a reply").reply, 2);
}

#[test]
fn a_call_that_was_sent_and_never_answered_is_reported_as_in_doubt() {
    let welcome = |stream| {
        let (mut socket, mut message) = (tungstenite::accept(stream).expect("a WebSocket"), Vec::new());
        Frame::Welcome { version: VERSION, credit: 1, max_message_bytes: 0, sequence: 0, types: b"" }
            .encode(&mut message);
        Frame::Unknown { kind: 200, fields: b"later" }.encode(&mut message);
        socket.read().and_then(|_| socket.send(message.into())).and_then(|()| socket.read()).expect("a call");
        socket
    };
    let call = |address: SocketAddr, timeout| {
        let client =
            Client::builder(address.to_string()).timeout(timeout).retry_for(Duration::from_millis(30));
        client.build().expect("a URL").service("counter").call::<i64>(&1).expect_err("no reply")
    };
    let responses = ["503 Busy", "404 Not Found"].map(|status| {
        let body = r#"{"code": "pipeline_not_found"}"#;
        format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
    });
    for response in responses {
        let refusing = listen(move |mut stream, number| match number {
            0 => drop(welcome(stream)),
            _ => {
                read_request(&stream);
                stream.write_all(response.as_bytes()).expect("sent");
            }
        });
        assert_eq!(call(refusing, LONG).code(), Some(Code::OutcomeUnknown));
    }
    let silent = listen(move |stream, _| drop(welcome(stream).read()));
    let error = call(silent, Duration::from_millis(100));
    assert!(error.text().contains("no response within 0.1 seconds"), "{error}");
    let error = call(([127, 0, 0, 1], free_port()).into(), LONG);
    assert!(matches!(error, Error::Unreachable { was_sent: false, .. }), "{error:?}");
}

#[test]
fn without_the_upgrade_calls_go_over_http_for_good() {
    let stripped = r#"{"status": 400, "code": "bad_request", "detail": "no upgrade"}"#;
    for (status, body) in [("400 Bad Request", stripped), ("403 Forbidden", "<p>No WebSockets</p>")] {
        let (_scratch, server) = start();
        let (address, upgrades) = (server.address(), Arc::new(AtomicUsize::new(0)));
        let counted = Arc::clone(&upgrades);
        let proxy = listen(move |mut client, _| {
            let mut method = [0];
            client.peek(&mut method).expect("a request");
            if method != *b"G" {
                return pass(client, address, [u64::MAX; 2]);
            }
            read_request(&client);
            counted.fetch_add(1, SeqCst);
            write!(client, "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
                .expect("sent");
        });
        let counter = counter(proxy);
        check_all(send_all(&counter, 3));
        let pending = [(); 3].map(|()| counter.send::<i64>(&1).expect("JSON"));
        assert_eq!(counter.call::<i64>(&1).expect("a reply").reply, 10, "a call overtakes no earlier one");
        assert_eq!(pending.map(wait), [7, 8, 9]);
        let echo = counter.request().named("echo").send_query::<String>("hi").expect("JSON");
        assert_eq!(wait(echo), "hi");
        assert_eq!(upgrades.load(SeqCst), 1);
    }
}

#[test]
fn the_connection_uses_the_token_and_the_certificates_and_carries_large_messages() {
    let scratch = tempfile::tempdir().expect("a directory");
    let path = |name: &str| scratch.path().join(name);
    super::write_tls_config(scratch.path());
    let (secret, token) = Token::generate("test", Role::Write).expect("random numbers");
    let server = builder(&path("data"), "127.0.0.1:0").config(path("server.json")).token(token);
    let server = server.start().expect("started");
    let strange = Client::builder(format!("https://localhost:{}", server.address().port()));
    let known = strange.clone().ca(path("certificate.pem"));
    let service = |builder: disruptor_client::Builder| builder.build().expect("settings").service("counter");

    let counter = service(known.clone().token(secret));
    check_all(send_all(&counter, 100));
    let text = "x".repeat(900_000);
    let echoes = [(); 6].map(|()| counter.request().named("echo").send_query::<String>(&text).expect("JSON"));
    assert!(echoes.into_iter().all(|echo| wait(echo) == text));
    let reply = counter.call::<i64>(&1).expect("a reply");
    let logged = counter.log().read().from(reply.sequence).events::<serde_json::Value>().next();
    assert_eq!(logged.expect("the call").expect("an event").id, None, "a call over HTTP would have a key");
    let ticket = counter.ticket(LONG).expect("a ticket").ticket;
    let plain = known
        .clone()
        .build()
        .expect("settings")
        .get::<()>(&format!("/api/v1/disruptor/counter/connect?ticket={ticket}"));
    assert_eq!(plain.expect_err("no upgrade").status(), Some(400), "the ticket is accepted");

    assert_eq!(service(known).call::<i64>(&1).expect_err("no token").code(), Some(Code::Unauthorized));
    let untrusted = service(strange.retry_for(Duration::ZERO)).send::<i64>(&1).expect("JSON").wait();
    assert_eq!(untrusted.expect_err("not trusted").connection_fault(), Some(ConnectionFault::Certificate));
}
