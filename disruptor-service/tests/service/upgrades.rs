//! A new build changes nothing that has happened, and old data goes away.

use std::fs;
use std::path::Path;
use std::sync::mpsc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::lock;
use disruptor_service::{Builder, Context, Error, FailureKind, Retention, Start, disruptor, state_as_json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use testkit::{LONG, until};

use crate::bank::Command::{Add, Nothing, Poison};
use crate::bank::*;
use crate::support::{Operate, Prepare, open_stream, temporary};

/// The timeout in hours is a part of the build.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Desk(#[serde(skip)] u64, ());

state_as_json!(Desk);

impl Desk {
    fn place(&mut self, text: &String, context: &mut Context) -> String {
        if self.0 > 0 {
            context.schedule(1, context.time() + Duration::from_secs(self.0 * 3_600), &String::new());
        }
        context.emit(text);
        text.clone()
    }
}

disruptor! {
    struct Office;
    input: text: String;
    reply: copy: String;
    place(&text, context) -> copy { state: Desk };
    post(effect_key) { effect };
    < journal -> place -> post >
}

fn office(hours: u64, post: Arc<dyn Fn(&str) + Send + Sync>) -> Builder<Office<(), ()>> {
    let post = move |key: &str| post(key);
    Office { place: Desk(hours, ()), post }.service().small().timeout(LONG)
}

fn quiet_office(hours: u64) -> Builder<Office<(), ()>> {
    office(hours, Arc::new(|_| ()))
}

#[test]
fn a_build_that_would_schedule_logged_calls_for_other_times_is_refused() {
    let (scratch, old) = quiet_office(9).fresh();
    old.answer(&"order".into());
    let mut entries = old.log().expect("attached").consumer(Start::First);
    while entries.next_within(LONG).expect("readable").expect("an entry").kind() != Some("service.hashes") {}
    drop(entries);
    old.detach();

    let difference = quiet_office(1).version(2).replay(&scratch).verify().expect("replayed").difference;
    assert!(difference.is_some_and(|it| it.reason.contains("for other times")));
    let refused = quiet_office(1).version(2).start(&scratch).expect_err("refused");
    assert!(matches!(&refused, Error::Failed(it) if it.kind == FailureKind::Diverged), "{refused}");
    assert_eq!(quiet_office(9).version(2).started(&scratch).status().timers, 1);
}

#[test]
fn a_call_that_was_answered_can_not_be_skipped() {
    let scratch = temporary();
    let fixed = || bank_of(Build { is_fixed: true, ..Build::default() });
    let new = fixed().started(&scratch);
    let answered = new.answer(&Poison).sequence;
    new.answer(&Add(0, 5));
    outputs(&new);
    crash(new);
    // Without the position of the effect, only the outputs show that the call was handled.
    fs::remove_dir_all(scratch.path().join("log/consumers/effect-notify")).expect("removed");

    let old = bank().spawn(&scratch).expect("spawned");
    let advice = old.wait_until_recovered(LONG).expect_err("it fails").to_string();
    assert!(advice.contains("; deploy a build that handles this call"), "{advice}");
    let refusal = old.skip(answered).expect_err("refused").to_string();
    assert!(refusal.contains("has answered call"), "{refusal}");
    drop(old);
    assert!(bank().skip(answered).replay(&scratch).verify().is_err());
    assert!(bank().skip(answered).start(&scratch).is_err());
    assert_eq!(ledger(&fixed().started(&scratch)).balances[&0], 4);
}

#[test]
fn an_upgrade_fails_if_another_leader_has_replaced_its_entry() {
    let [here, there] = [(); 2].map(|()| temporary());
    bank().started(&here).answer(&Nothing);
    bank().started(&there).answers(&vec![Nothing; 50]);

    let log = options().commit_after("standby").open(here.path().join("log")).expect("opened");
    let mut replication = log.named("standby", Start::First).expect("a consumer");
    while replication.next_sequence() < log.next_sequence() {
        replication.next_within(LONG).expect("readable").expect("an entry");
    }
    replication.done().expect("confirmed");
    let bank = bank().version(2).detached();
    bank.lead();
    bank.attach(log.clone(), open_stream(&here, "outputs")).expect("attached");
    bank.recover();

    let upgraded = std::thread::scope(|scope| {
        let upgrade = scope.spawn(|| bank.upgrade(2));
        // The entry that was read last isn't confirmed.
        loop {
            let entry = replication.next_within(LONG).expect("readable").expect("an entry");
            if entry.kind() == Some("service.version") {
                break;
            }
        }
        bank.detach();
        bank.attach(open_stream(&there, "log"), open_stream(&there, "outputs")).expect("attached");
        upgrade.join().expect("no panic")
    });
    assert!(matches!(upgraded, Err(Error::Rejected { .. })), "{upgraded:?}");
}

#[test]
fn an_effect_has_the_same_key_when_it_is_repeated_and_another_in_a_new_history() {
    let keys = Arc::new(Mutex::new(Vec::new()));
    let start = |directory: &Path| {
        let keys = Arc::clone(&keys);
        office(0, Arc::new(move |key| lock(&keys).push(key.to_owned()))).started(directory)
    };
    let wait_for = |count| until("the effect has run", || lock(&keys).len() == count);
    let [scratch, other] = [(); 2].map(|()| temporary());
    let first = start(scratch.path());
    first.answer(&"pay".into());
    wait_for(1);
    first.detach();
    fs::remove_dir_all(scratch.path().join("log/consumers/effect-post")).expect("removed");
    drop(start(scratch.path()));
    wait_for(2);
    start(other.path()).call(&"pay".into()).expect("a reply");
    wait_for(3);
    let keys = lock(&keys);
    assert!(keys[0] == keys[1] && keys[0] != keys[2], "{keys:?}");
}

#[test]
fn a_stop_leaves_a_stuck_effect_to_the_next_start() {
    let scratch = temporary();
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let (entered, entries) = mpsc::channel();
    let post = move |_: &str| {
        _ = entered.send(());
        _ = lock(&released).recv();
    };
    let stuck = office(0, Arc::new(post));
    let first = stuck.timeout(Duration::MAX).started(&scratch);
    first.answers(&["pay".into(), "pay".into()]);
    testkit::within("the stop", move || first.stop()).expect("no failure");

    let (posted, posts) = mpsc::channel();
    let _next = office(0, Arc::new(move |_| _ = posted.send(()))).started(&scratch);
    posts.recv_timeout(LONG).expect("the effect runs again");
    drop(release);
    assert_eq!(entries.iter().count(), 1, "the abandoned thread doesn't go on with its batch");
}

#[test]
fn the_previous_build_stops_at_a_call_with_a_field_that_it_would_ignore() {
    #[derive(Serialize, Deserialize, JsonSchema)]
    struct Pay {
        cents: u64,
    }

    #[derive(Serialize, Deserialize, JsonSchema)]
    #[schemars(rename = "Pay")]
    struct NewPay {
        cents: u64,
        #[serde(default)]
        is_refund: bool,
    }

    disruptor_service::stored_as_json!(Pay, NewPay);
    disruptor! {
        struct Old;
        input: pay: Pay;
        reply: cents: u64;
        book(&pay) -> cents = |pay| pay.cents;
        < journal -> book >
    }
    disruptor! {
        struct New;
        input: pay: NewPay;
        reply: cents: u64;
        book(&pay) -> cents = |pay| pay.cents;
        < journal -> book >
    }
    let scratch = temporary();
    let old = || Old {}.service().schemas().start(&scratch);
    old().expect("started").call(&Pay { cents: 100 }).expect("a reply");
    for is_refund in [false, true] {
        let new = New {}.service().schemas().started(&scratch);
        // Another build begins with a snapshot. If that covered the call, nobody would read the call again.
        until("the new build has its snapshot", || new.status().snapshots == 1);
        new.answer(&NewPay { cents: 30, is_refund });
        new.detach();
        let refusal = old().map(|service| service.detach()).err().map(|error| error.to_string());
        assert_eq!(refusal.is_some_and(|it| it.contains("would ignore `input.is_refund`")), is_refund);
    }
}

#[test]
fn retention_by_age_erases_the_last_call_of_a_quiet_service_from_all_files() {
    let scratch = temporary();
    let keep = || options().keep(Retention::Age(Duration::from_secs(2)));
    let start = || quiet_office(0).log(keep()).outputs(keep()).started(&scratch);
    let (first, name) = (start(), "Anna Erased");
    first.call_once("order-1", &name.into()).expect("a reply");
    assert!(testkit::has_text(scratch.path(), name));
    until("no file has the name", || {
        std::thread::sleep(Duration::from_millis(100));
        !testkit::has_text(scratch.path(), name)
    });
    first.detach();

    let next = start();
    next.answer(&"Ben".into());
    let stream = next.outputs().expect("attached");
    until("the output follows the erased one", || stream.committed() == 2);
}
