//! Timers that are overdue, that set one another, that carry a call, or that nothing handles.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use disruptor_engine::Message;
use disruptor_engine::lock;
use disruptor_service::{
    Builder, Context, FailureKind, Phase, Sequence, Simulation, Start, disruptor, state_as_json,
    stored_as_json,
};
use serde::{Deserialize, Serialize};
use testkit::{LONG, until};

use Order::{Cancel, Note, Periodic, Poison, Schedule, Set, WrongType};

use crate::support::{Operate, Prepare, open_stream, temporary};

/// Times are seconds since 1970, so small ones are long overdue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Order {
    Note(u64),
    /// Sets a plain timer.
    Set(u64, u64),
    /// Schedules these orders, each with its id and its time.
    Schedule(Vec<(u64, u64, Order)>),
    Cancel(u64),
    /// Notes the first time, and schedules itself for each second up to the last.
    Periodic(u64, u64),
    Poison,
    WrongType,
}

/// What has happened, in order, and the seconds that this build adds to each scheduled time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Diary(Vec<u64>, #[serde(skip)] u64);

stored_as_json!(Order);
state_as_json!(Diary);

/// These timers set themselves again, a second later, until the id reaches the next hundred.
const CHAINED: u64 = 100;
/// These two timers set each other for the same instant.
const CYCLE: [u64; 2] = [900, 901];

fn at(seconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds)
}

fn in_a_day() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs() + 86_400
}

impl Diary {
    /// Replies with the number of events so far.
    fn write(&mut self, order: &Order, context: &mut Context) -> u64 {
        match order.clone() {
            Note(number) => self.0.push(number),
            Set(id, due) => context.set_timer(id, at(due)),
            Schedule(orders) => {
                orders.iter().for_each(|(id, due, order)| context.schedule(*id, at(*due + self.1), order))
            }
            Cancel(id) => self.0.push(context.cancel_timer(id).into()),
            Periodic(now, last) => {
                self.0.push(now);
                if now < last {
                    context.schedule(1, at(now + 1), &Periodic(now + 1, last));
                }
            }
            Poison => panic!("poisoned"),
            WrongType => context.schedule(1, at(0), &7_u64),
        }
        self.0.len() as u64
    }

    fn on_timer(&mut self, id: u64, context: &mut Context) {
        self.0.push(id);
        if CYCLE.contains(&id) {
            context.set_timer(id ^ 1, at(1));
        } else if (CHAINED..2 * CHAINED - 1).contains(&id) {
            context.set_timer(id + 1, at(id + 1));
        }
    }
}

disruptor! {
    struct Planner;
    ring: 64;
    input: order: Order;
    reply: events: u64;
    write(&order, context) -> events { state: Diary };
    show(&order: Order, sequence) { effect };
    < journal -> write -> show >
}

type Shown = Arc<Mutex<Vec<Order>>>;

fn planner(shown: &Shown) -> Builder<Planner<(), ()>> {
    delayed(shown, 0)
}

fn delayed(shown: &Shown, seconds: u64) -> Builder<Planner<(), ()>> {
    let shown = Arc::clone(shown);
    let show = move |order: &Order, _: Sequence| lock(&shown).push(order.clone());
    Planner { write: Diary(Vec::new(), seconds), show }.service().small().timeout(LONG)
}

fn start(directory: &tempfile::TempDir) -> PlannerService {
    planner(&Shown::default()).started(directory)
}

fn diary(planner: &PlannerService) -> Vec<u64> {
    planner.read(|diary: &Diary| diary.0.clone())
}

#[test]
fn overdue_timers_that_set_one_another_fire_in_order_before_the_next_call() {
    let scratch = temporary();
    let planner = start(&scratch);
    planner.answers(&[Set(CHAINED, CHAINED), Note(0)]);
    assert!(diary(&planner).into_iter().eq((CHAINED..2 * CHAINED).chain([0])));

    // The cycle never ends, but each entry does.
    planner.answers(&[Set(CYCLE[0], 1), Cancel(CYCLE[0]), Cancel(CYCLE[1])]);
    assert!(diary(&planner).len() >= 2 * CHAINED as usize);
}

#[test]
fn scheduled_calls_and_plain_timers_arrive_in_order_before_a_later_call_and_reach_the_effects() {
    let (scratch, shown) = (temporary(), Shown::default());
    let first = planner(&shown).started(&scratch);
    let orders = vec![(7, 12, Set(50, 14)), (1, 10, Periodic(10, 15)), (8, 20, Cancel(9)), (9, 21, Note(99))];
    first.answer(&Schedule(orders));
    assert_eq!(first.reply(&Note(0)), 9);
    let expected = [10, 11, 12, 13, 50, 14, 15, 1, 0];
    assert_eq!((diary(&first), first.status().timers), (expected.to_vec(), 0));
    until("the effect has run", || lock(&shown).last() == Some(&Note(0)));
    assert_eq!(lock(&shown).len(), 10);
    first.detach();

    let second = start(&scratch);
    second.answer(&Note(0));
    assert_eq!(diary(&second)[..], [&expected[..], &[0]].concat(), "a replay schedules nothing twice");
}

#[test]
fn many_overdue_calls_share_their_syncs_and_one_that_they_schedule_keeps_its_place() {
    let scratch = temporary();
    let first = start(&scratch);
    let mut orders: Vec<_> = (10..100).map(|id| (id, 10 * id, Note(10 * id))).collect();
    orders.push((5, 495, Schedule(vec![(6, 505, Note(505))])));
    first.answer(&Schedule(orders));
    first.answer(&Note(1_000));
    let mut expected: Vec<_> = (10..=100).map(|id| 10 * id).chain([505]).collect();
    expected.sort_unstable();
    assert_eq!(diary(&first), expected);
    let batches = count_batches(&first);
    assert!((2..15).contains(&batches), "{batches}");
    first.detach();
    assert_eq!(diary(&start(&scratch)), expected, "a replay voids the same calls");
    assert_eq!(planner(&Shown::default()).replay(&scratch).verify().expect("replayed").difference, None);
}

#[test]
fn overdue_timers_of_alternating_kinds_share_their_syncs() {
    let scratch = temporary();
    let first = start(&scratch);
    let setters = (540..600).map(|id| (id + 1_000, 1, Set(10 * id + 5, 10 * id + 5)));
    let mut orders: Vec<_> = setters.chain((540..600).map(|id| (id, 10 * id, Note(10 * id)))).collect();
    orders.push((5, 5_501, Schedule(vec![(6, 5_502, Note(5_502))])));
    first.answer(&Schedule(orders));
    first.answer(&Note(6_000));
    let mut expected: Vec<_> = (5_400..=6_000).step_by(5).chain([5_502]).collect();
    expected.sort_unstable();
    assert_eq!(diary(&first), expected);
    let batches = count_batches(&first);
    assert!(batches < 20, "{batches}");
    first.detach();
    assert_eq!(diary(&start(&scratch)), expected);
}

#[test]
fn timers_keep_their_pace_after_the_clock_was_ahead() {
    let (scratch, tomorrow) = (temporary(), in_a_day());
    drop(start(&scratch));
    let log = open_stream(&scratch, "log");
    let tick = Message::new("").kind("service.tick").time(at(tomorrow) - Duration::from_millis(300));
    log.publisher().publish(tick).expect("published").wait().expect("committed");
    drop(log);

    let planner = start(&scratch);
    planner.answers(&[Set(1, tomorrow), Schedule(vec![(2, tomorrow, Note(2))])]);
    until("both have fired", || diary(&planner) == [1, 2]);
    assert!(planner.status().warnings[0].reason.contains("far from the system's clock"));
}

#[test]
fn a_build_with_a_longer_delay_does_not_repeat_a_scheduled_call() {
    let scratch = temporary();
    let first = start(&scratch);
    first.answer(&Schedule(vec![(1, 5, Note(1))]));
    first.answer(&Note(2));
    first.detach();
    let later = || delayed(&Shown::default(), in_a_day());
    assert!(later().start(&scratch).is_err(), "it schedules the call for another time");
    let second = later().accept_divergence(0).started(&scratch);
    assert_eq!((diary(&second), second.status().timers), (vec![1, 2], 0));
}

#[test]
fn a_call_that_is_already_in_the_log_does_not_see_the_time_pass_a_scheduled_call() {
    let scratch = temporary();
    let (first, due) = (start(&scratch), in_a_day());
    first.answers(&[Schedule(vec![(1, due, Note(1))]), Set(2, due - 1), Set(3, due + 1)]);
    drop(first);
    let second = start(&scratch);
    let late = Message::new(r#"{"Note":0}"#).time(at(due + 5));
    second.log().expect("attached").publisher().publish(late).expect("published").wait().expect("committed");
    second.answer(&Note(0));
    assert_eq!((diary(&second), second.status().timers), (vec![2, 0, 0], 2));
}

#[test]
fn a_cycle_of_scheduled_calls_and_a_skipped_one_let_other_calls_through() {
    let scratch = temporary();
    let planner = start(&scratch);
    planner.answer(&Schedule(vec![(1, 5, Poison), (2, 5, Cancel(3)), (3, 5, Note(3))]));
    planner.reach(Phase::Failed);
    planner.skip(planner.failed_at()).expect("skipped");
    planner.answer(&Note(4));
    assert_eq!(diary(&planner), [1, 4], "a call that is in the log can still be cancelled");

    let nested = (0..20).fold(Note(5), |inner, _| Schedule(vec![(1, 1, inner)]));
    planner.answer(&nested);
    until("the chain has ended", || diary(&planner).last() == Some(&5));
}

#[test]
fn scheduling_a_value_of_another_type_refuses_the_call() {
    let scratch = temporary();
    let planner = start(&scratch);
    let error = planner.call(&WrongType).expect_err("refused");
    assert!(!error.may_be_applied() && error.to_string().contains("it is a `u64`"), "{error}");
    assert_eq!(planner.reply(&Note(1)), 1);
}

#[test]
fn a_refused_call_costs_only_one_recovery_however_often_it_is_sent() {
    let scratch = temporary();
    let planner = start(&scratch);
    for number in 1..5 {
        assert!(!planner.call(&WrongType).expect_err("refused").may_be_applied());
        assert_eq!(planner.reply(&Note(0)), number);
    }
    assert_eq!(planner.status().recoveries, 2);
    until("the next replay is short", || planner.status().snapshot.is_some());
}

#[test]
fn the_simulator_delivers_scheduled_calls_on_all_replicas() {
    let start = 1_893_456_000;
    let report = Simulation::new(
        || planner(&Shown::default()),
        move |random| {
            let (id, due) = (random.number(0..4), start + random.number(0..100));
            random.choose(&[Set(id, due), Schedule(vec![(id, due, Periodic(due, due + 2))]), Cancel(id)])
        },
    );
    assert!(report.seeds(testkit::seeds(0..4)).steps(60).without_clock_check().assert().own_calls > 0);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Deaf;

state_as_json!(Deaf);

impl Deaf {
    fn remind(&mut self, id: &u64, context: &mut Context) -> u64 {
        context.set_timer(*id, at(1));
        1
    }
}

disruptor! {
    struct Forgetful;
    input: id: u64;
    reply: done: u64;
    remind(&id, context) -> done { state: Deaf };
    < journal -> remind >
}

#[test]
fn a_timer_that_nothing_handles_stops_a_new_service_and_warns_in_an_older_one() {
    let forgetful = || Forgetful { remind: Deaf }.service().small();
    let found = Simulation::new(forgetful, |_| 7).run().expect_err("a fault");
    assert!(found.description.contains("nothing handles the timers of `remind`"), "{found}");

    let (scratch, new) = forgetful().fresh();
    new.answer(&7);
    new.reach(Phase::Failed);
    assert_eq!(new.status().failure.expect("a failure").kind, FailureKind::Timer(7));
    drop(new);

    std::fs::remove_dir_all(scratch.path().join("log/consumers/_note-manifest")).expect("removed");
    let old = forgetful().start(&scratch).expect("it was stored without a manifest");
    old.answers(&[8, 9]);
    until("both timers are counted", || old.status().warnings.first().is_some_and(|it| it.count == 2));
}

/// Counts the batches of scheduled calls in the log. Only the first call of a batch isn't tentative.
fn count_batches(planner: &PlannerService) -> u32 {
    let (mut log, mut batches) = (planner.log().expect("attached").consumer(Start::First), 0);
    while let Some(entry) = log.try_next().expect("readable") {
        batches += u32::from(entry.causation().is_some_and(|origin| !origin.ends_with('?')));
    }
    batches
}
