//! The forms of handlers, and what they get.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

use disruptor_service::{
    CallError, Context, Declaration, Elsewhere, FailureKind, FollowUp, StageKind, disruptor,
};

use super::{Job, PATIENCE, Total, calls, directory};

fn double(raw: &u64, amount: &mut u64) {
    *amount = 2 * raw;
}

disruptor! {
    /// The pipeline of the LMAX architecture.
    pub struct Lmax;
    event: Job;
    input: raw: u64;
    reply: result: u64;
    unmarshal(&raw, &mut amount) = double;
    add(&amount, &mut result) { state: Total };
    notify(&result: u64, sequence) { effect };
    < journal -> (replicate, unmarshal) -> add -> notify >
}

#[test]
fn the_state_survives_a_restart_and_the_effect_is_not_repeated() {
    let (directory, (to, from)) = (directory(), channel());
    let notify = move |result: &u64, sequence: i64| to.send((sequence, *result)).expect("the test listens");
    let start =
        || Lmax { add: Total(100), notify: notify.clone() }.service().ignore_snapshots().start(&directory);
    let service: LmaxService = start().unwrap();
    let first = service.call(&1).unwrap();
    assert_eq!(first.value, 102);
    assert_eq!(from.recv_timeout(PATIENCE), Ok((first.sequence, 102)));
    service.stop().unwrap();

    let service = start().unwrap();
    assert_eq!(service.query(|total: &Total| total.0).unwrap().value, 102);
    let second = service.call(&2).unwrap();
    assert_eq!(from.recv_timeout(PATIENCE), Ok((second.sequence, 106)));
}

#[test]
fn the_constants_describe_the_declaration() {
    assert!(Lmax::TOPOLOGY.to_text().contains("journal -> (replicate, unmarshal) -> add -> notify"));
    assert_eq!(<Lmax<(), ()>>::NAME, "Lmax");
    let stages: Vec<_> = <Lmax<(), ()>>::STAGES.iter().map(|stage| (stage.name, stage.kind)).collect();
    assert_eq!(
        stages,
        [("unmarshal", StageKind::Plain), ("add", StageKind::State), ("notify", StageKind::Effect)]
    );
}

#[test]
fn a_stage_that_is_elsewhere_needs_a_shared_ring() {
    let error = Lmax { add: Total(0), notify: Elsewhere }
        .service()
        .start(directory().path())
        .unwrap_err()
        .to_string();
    assert!(error.contains("`notify`") && error.contains("`Elsewhere`"), "{error}");
}

disruptor! {
    struct Closures;
    event: Job;
    input: raw: u64;
    reply: result: u64;
    name: "closures";
    check(&raw, &mut amount) = |raw, amount| {
        *amount = u8::try_from(*raw)?.into();
        Ok(())
    };
    add(&amount, context, &mut result) { state: Total } = |total, amount, context, result| {
        total.add(amount, result);
        *result += 1_000 * context.next_id();
    };
    < (journal, check) -> add >
}

#[test]
fn closures_need_no_types_and_an_error_stops_the_service() {
    let directory = directory();
    let service = Closures { add: Total(0) }.service().start(&directory).unwrap();
    assert_eq!(calls(&service, &[1, 2]), [1_001, 2_003]);
    assert!(matches!(service.call(&256), Err(CallError::Interrupted { .. } | CallError::Failed(_))));
    let failure = service.stop().unwrap_err();
    assert_eq!((failure.kind, failure.stage.as_deref()), (FailureKind::Input, Some("check")));
    assert_eq!(<Closures<()>>::NAME, "closures");
}

/// Neither `Clone` nor `Default`.
struct Marks(u64);

struct Dirty {
    raw: Vec<u8>,
    words: Vec<u8>,
    marks: Marks,
    result: u64,
}

fn dirty() -> Dirty {
    Dirty { raw: Vec::new(), words: vec![1], marks: Marks(10), result: 77 }
}

impl Total {
    fn count(&mut self, words: &[u8], marks: &Marks, result: &mut u64, _: &mut Context) {
        *result += words.len() as u64 + marks.0;
    }
}

disruptor! {
    struct Appends;
    event: Dirty = dirty();
    input: raw: Vec<u8>;
    reply: result: u64;
    ring: 4;
    append(&raw, &mut words, &mut marks) = |raw, words, marks| {
        words.extend(raw);
        marks.0 += 10;
    };
    count(&words, &marks, &mut result, context) { state: Total };
    < journal -> append -> count >
}

disruptor! {
    struct AppendsToAll;
    event: Dirty = dirty();
    input: raw: Vec<u8>;
    reply: result: u64;
    ring: 4;
    append(&mut *) = |event| {
        event.words.extend(&event.raw);
        event.marks.0 += 10;
        event.result += event.words.len() as u64 + event.marks.0;
    };
    < journal -> append >
}

#[test]
fn a_call_sees_nothing_of_the_last_call_in_its_slot() {
    let (first, second, inputs) = (directory(), directory(), vec![vec![0, 0]; 20]);
    assert_eq!(calls(&Appends { count: Total(0) }.service().start(&first).unwrap(), &inputs), [23; 20]);
    assert_eq!(calls(&AppendsToAll {}.service().start(&second).unwrap(), &inputs), [23; 20]);
}

static STARTS: AtomicU64 = AtomicU64::new(0);
static TIMEOUTS: AtomicU64 = AtomicU64::new(0);

disruptor! {
    struct Sends;
    event: Job;
    input: raw: u64;
    reply: result: u64;
    add(&raw, &mut result) { state: Total };
    send(&raw: u64, end_of_batch) {
        effect,
        on_error: retry(3),
        wait: TimeoutBlocking::with_limit(Duration::from_millis(1)),
        start: |_| _ = STARTS.fetch_add(1, Ordering::Relaxed),
        timeout: |_| _ = TIMEOUTS.fetch_add(1, Ordering::Relaxed),
    };
    < journal -> add -> send >
}

#[test]
fn an_effect_has_a_policy_hooks_and_batches() {
    let (directory, (to, from), mut attempts) = (directory(), channel(), 0);
    let send = move |raw: &u64, end_of_batch: bool| {
        attempts += 1;
        if attempts < 3 { Err("not yet") } else { to.send((*raw, end_of_batch, attempts)).or(Err("nobody")) }
    };
    let service = Sends { add: Total(0), send }.service().start(&directory).unwrap();
    service.call(&7).unwrap();
    assert_eq!(from.recv_timeout(PATIENCE), Ok((7, true, 3)));
    assert_eq!(STARTS.load(Ordering::Relaxed), 1);
    testkit::until("the timeout is called", || TIMEOUTS.load(Ordering::Relaxed) > 0);
}

/// A reply without `Default`.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
struct Trail(Vec<u64>);

disruptor_service::stored_as_json!(Trail);

struct Walk {
    raw: u64,
    trail: Trail,
}

disruptor! {
    struct Beside;
    event: Walk = Walk { raw: 0, trail: Trail(vec![9]) };
    input: raw: u64;
    reply: trail: Trail;
    ring: 4;
    print(&raw: u64, follow_up) { effect };
    walk(&raw, &mut trail) = |raw, trail| trail.0.push(*raw);
    check(&raw) = |raw| if *raw == 20 { Err("a bug") } else { Ok(()) };
    < journal -> (print, walk, check) >
}

#[test]
fn an_effect_beside_a_failing_stage_never_sees_the_skipped_call() {
    let (directory, (to, from)) = (directory(), channel());
    let print = move |raw: &u64, _: &mut FollowUp<u64>| to.send(*raw).expect("the test listens");
    let service = Beside { print }.service().start(&directory).unwrap();
    service.call(&20).unwrap_err();
    let failed = || service.status().failure.and_then(|failure| failure.sequence);
    testkit::until("the failure is known", || failed().is_some());
    service.skip(failed().unwrap()).unwrap();
    // A reply without `Default` begins as in the initial event, also in a reused slot.
    assert_eq!(calls(&service, &[30; 9]), vec![Trail(vec![9, 30]); 9]);
    assert_eq!(from.recv_timeout(PATIENCE), Ok(30));
    assert_eq!(<Beside<()>>::decode_reply(b"[1]").unwrap(), Trail(vec![1]));
}
