//! Which stages share a thread.

use std::sync::Mutex;
use std::thread::{ThreadId, current};
use std::time::Duration;

use disruptor_service::__private::service::cores;
use disruptor_service::{Declaration, Service, disruptor};

use super::{Job, Total, calls, directory};

static SEEN: Mutex<Vec<(&str, ThreadId)>> = Mutex::new(Vec::new());

fn see(stage: &'static str) {
    SEEN.lock().unwrap().push((stage, current().id()));
}

fn thread_of(stage: &str) -> ThreadId {
    let find = || SEEN.lock().unwrap().iter().find(|(seen, _)| *seen == stage).map(|(_, thread)| *thread);
    testkit::until(stage, || find().is_some());
    find().unwrap()
}

fn stages<D: Declaration>(service: &Service<D>) -> Vec<String> {
    service.monitor().unwrap().snapshot().stages.into_iter().map(|stage| stage.stage).collect()
}

disruptor! {
    struct OneThread;
    event: Job;
    input: raw: u64;
    reply: result: u64;
    threads: 1;
    ring: 8;
    stack_size: 1 << 20;
    wait: Sleeping::default();
    clear: |job| {
        assert_eq!(job.result % 2, 0);
        job.result = 1;
        see("one: clear");
    };
    left(&raw, &mut amount) = |raw, amount| *amount = 2 * raw;
    right(&raw, &mut key) = |_, _| see("one: right");
    add(&amount, &mut result) { state: Total };
    notify(&result) { effect } = |_| see("one: notify");
    < journal -> (left, right) -> add -> notify >
}

#[test]
fn one_thread_runs_all_stages_and_clears_after_the_reply() {
    let directory = directory();
    let service = OneThread { add: Total(0) }.service().start(&directory).unwrap();
    assert_eq!(calls(&service, &[1; 20]), (1..=20).map(|calls| 2 * calls).collect::<Vec<_>>());
    assert_eq!([thread_of("one: notify"), thread_of("one: clear")], [thread_of("one: right"); 2]);
    assert_eq!(stages(&service), ["left", "right", "add", "notify", "reply", "clear"]);
}

disruptor! {
    struct Fused;
    event: Job;
    input: raw: u64;
    reply: result: u64;
    clear: |job| job.result = 0;
    parse(&raw, &mut amount) = |raw, amount| {
        *amount = *raw;
        see("fused: parse");
    };
    add(&amount, &mut result) { state: Total } = |total, amount, result| {
        total.add(amount, result);
        see("fused: add");
    };
    notify(&result) { effect } = |_| see("fused: notify");
    < journal + parse + add -> notify >
}

#[test]
fn fused_stages_share_a_thread() {
    let directory = directory();
    let service = Fused { add: Total(0) }.service().start(&directory).unwrap();
    assert_eq!(calls(&service, &[1, 2]), [1, 3]);
    assert_eq!(thread_of("fused: parse"), thread_of("fused: add"));
    assert_ne!(thread_of("fused: add"), thread_of("fused: notify"));
}

disruptor! {
    struct Pinned;
    event: Job;
    input: raw: u64;
    reply: result: u64;
    cores: [1 << 20];
    parse(&raw, &mut amount) = |raw, amount| *amount = *raw;
    add(&amount, &mut result) { state: Total };
    < journal -> parse + add >
}

#[test]
fn one_core_is_enough_for_a_thread_and_its_replies() {
    let error = Pinned { add: Total(0) }.service().start(directory().path()).unwrap_err().to_string();
    assert!(error.contains("stage `parse` cannot be pinned to core 1048576"), "{error}");
}

disruptor! {
    struct Split;
    event: Job;
    input: raw: u64;
    reply: result: u64;
    cores: [1 << 20, 2 << 20, 3 << 20, 4 << 20];
    parse(&raw, &mut amount) = |raw, amount| *amount = *raw;
    notify(&amount, follow_up) { effect } = |_, _| ();
    add(&raw, &mut result) { state: Total, shard: &raw };
    < journal -> (parse + notify, [add; 2]) >
}

#[test]
fn the_parts_of_a_split_thread_share_its_entry_in_cores() {
    let error = Split { add: Total(0) }.service().start(directory().path()).unwrap_err().to_string();
    assert!(error.contains("stage `parse` cannot be pinned to core 1048576"), "{error}");
    assert_eq!(cores::<Split<()>>([5, 6, 7, 8, 9], &[0, 0, 2, 3]), [5, 5, 6, 7, 8]);
}

disruptor! {
    struct Timed;
    input: raw: u64;
    reply: result: u64;
    parse(&raw) { wait: TimeoutBlocking::with_limit(Duration::from_millis(1)) } = |_| see("timed: parse");
    flush(&raw) { effect, timeout: |_| see("timed: timeout") } = |_| ();
    echo(&raw) -> result = |raw| *raw;
    < journal -> (parse + flush, echo) >
}

#[test]
fn an_effect_that_leaves_its_thread_keeps_the_wait_that_calls_its_timeout() {
    let directory = directory();
    let service = Timed {}.service().start(&directory).unwrap();
    assert_eq!(calls(&service, &[1]), [1]);
    assert_ne!(thread_of("timed: timeout"), thread_of("timed: parse"));
}

disruptor! {
    struct Plain;
    event: Job;
    input: raw: u64;
    reply: result: u64;
    parse(&raw, &mut amount) = |raw, amount| *amount = *raw;
    add(&amount, &mut result) { state: Total };
    notify(&result) { effect } = |_| ();
    < journal -> (replicate, parse) -> add -> notify >
}

#[cfg(target_os = "linux")]
#[test]
fn the_feeder_runs_the_stages_unless_they_have_cores() {
    let (directory, declare) = (directory(), || Plain { add: Total(0) }.service());
    let is_usable = |core: &usize| declare().detached().place(vec![*core], None).is_ok();
    let core = (0..1_024).find(is_usable).unwrap();
    let service =
        declare().cores([core]).wait(disruptor_service::WaitStrategy::Sleeping).start(&directory).unwrap();
    assert_eq!(calls(&service, &[1, 2]), [1, 3]);
    let plan = service.monitor().unwrap().plan();
    let threads: Vec<_> = plan.threads.iter().map(|it| (it.stages.join(" + "), it.core)).collect();
    assert_eq!(threads, [("notify".into(), None), ("parse + add + reply + replicate".into(), Some(core))]);
    assert_eq!(plan.threads[0].wait, "Sleeping");
    drop(service);
    for (cores, reason) in
        [(vec![core, core], "is listed twice"), (vec![1 << 20], "there is no core 1048576")]
    {
        let error = declare().cores(cores).start(&directory).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}
