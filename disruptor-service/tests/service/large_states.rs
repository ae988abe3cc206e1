//! Snapshots of states whose clone would pause calls.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use disruptor_engine::lock;
use disruptor_service::{BoxError, Builder, Context, Service, State, disruptor};
use testkit::{LONG, until, within};

use crate::support::{Operate, Prepare, temporary};

/// Lets a test see and steer the stages. It isn't saved.
#[derive(Default)]
struct Probe {
    /// The clones of a state that has had a call, on the threads of the live stages.
    live_clones: AtomicU64,
    replayed_calls: AtomicU64,
    holds_replay: AtomicBool,
    /// Makes a replay give other replies.
    is_fickle: AtomicBool,
    replayed_clones: AtomicU64,
}

fn is_replay() -> bool {
    thread::current().name().is_some_and(|name| name.ends_with("/replay"))
}

/// A sum that is as slow to clone as a large map.
struct Heavy {
    sum: u64,
    probe: Arc<Probe>,
}

impl Clone for Heavy {
    fn clone(&self) -> Self {
        thread::sleep(Duration::from_millis(11));
        self.probe.live_clones.fetch_add(u64::from(self.sum > 0 && !is_replay()), SeqCst);
        self.probe.replayed_clones.fetch_add(u64::from(self.sum > 0 && is_replay()), SeqCst);
        Self { sum: self.sum, probe: Arc::clone(&self.probe) }
    }
}

impl State for Heavy {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        into.extend(self.sum.to_le_bytes());
        Ok(())
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        self.sum = u64::from_le_bytes(bytes.try_into()?);
        Ok(())
    }

    fn on_timer(&mut self, _: u64, context: &mut Context) {
        self.sum += 1_000;
        context.emit("timer");
    }
}

const SETS_TIMER: u64 = 0;

fn add(state: &mut Heavy, amount: &u64, sum: &mut u64, context: &mut Context) {
    if is_replay() {
        state.probe.replayed_calls.fetch_add(1, SeqCst);
        until("the replay may continue", || !state.probe.holds_replay.load(SeqCst));
        state.sum += u64::from(state.probe.is_fickle.load(SeqCst));
    }
    if *amount == SETS_TIMER {
        context.set_timer_after(1, Duration::ZERO);
    }
    state.sum += amount;
    context.emit(&context.sequence());
    *sum = state.sum;
}

disruptor! {
    struct Sum;
    input: amount: u64;
    reply: sum: u64;
    add(&amount, &mut sum, context) { state: Heavy } = add;
    < journal -> add >
}

fn builder(probe: &Arc<Probe>) -> Builder<Sum<()>> {
    Sum { add: Heavy { sum: 0, probe: Arc::clone(probe) } }.service().timeout(LONG)
}

fn sum(service: &Service<Sum<()>>) -> u64 {
    service.read(|state: &Heavy| state.sum)
}

#[test]
fn calls_go_on_while_a_replay_computes_the_snapshot() {
    within("the snapshots are taken", || {
        let probe = Arc::<Probe>::default();
        let (scratch, service) = builder(&probe).fresh();
        service.answer(&5);
        service.answer(&SETS_TIMER);
        until("the timer has fired", || sum(&service) == 1_005);
        probe.holds_replay.store(true, SeqCst);
        thread::scope(|scope| {
            let snapshot = scope.spawn(|| service.snapshot().expect("a snapshot"));
            until("the replay has begun", || probe.replayed_calls.load(SeqCst) == 1);
            service.answer(&20);
            probe.holds_replay.store(false, SeqCst);
            snapshot.join().expect("no panic");
        });
        let second = service.snapshot().expect("a snapshot");
        assert_eq!(probe.replayed_calls.load(SeqCst), 3, "the second replay begins at the first snapshot");
        assert_eq!((probe.live_clones.load(SeqCst), service.status().warnings), (0, vec![]));
        assert_eq!(probe.replayed_clones.load(SeqCst), 0, "a third copy would need memory");
        service.detach();

        let service = builder(&probe).started(&scratch);
        assert_eq!((service.status().recovery_from, sum(&service)), (second.next, 1_025));
        service.answer(&300);
        service.snapshot().expect("a snapshot");
        assert_eq!(probe.replayed_calls.load(SeqCst), 4, "it begins at the loaded snapshot");
        service.detach();
        let verified = builder(&probe).replay(&scratch).verify().expect("it is readable");
        assert_eq!(verified.difference, None);
    });
}

#[test]
fn a_replay_with_other_results_is_discarded_for_a_clone() {
    within("the snapshot is taken", || {
        let probe = Arc::<Probe>::default();
        let (scratch, service) = builder(&probe).fresh();
        service.answer(&5);
        probe.is_fickle.store(true, SeqCst);
        let snapshot = service.snapshot().expect("a snapshot");
        let warnings = service.status().warnings;
        assert!(warnings[0].reason.contains("a handler isn't deterministic"), "{warnings:?}");
        assert_eq!(probe.live_clones.load(SeqCst), 1);
        service.detach();
        let service = builder(&probe).started(&scratch);
        assert_eq!((service.status().recovery_from, sum(&service)), (snapshot.next, 5));
    });
}

#[test]
fn a_replay_goes_back_further_than_a_damaged_snapshot() {
    within("the snapshots are taken", || {
        let probe = Arc::<Probe>::default();
        let (scratch, service) = builder(&probe).fresh();
        service.answer(&5);
        service.snapshot().expect("a snapshot");
        crate::bank::damage_snapshots(scratch.path(), &[0]);
        service.answer(&7);
        service.snapshot().expect("a snapshot");
        assert_eq!((probe.replayed_calls.load(SeqCst), probe.live_clones.load(SeqCst)), (3, 0));
    });
}

#[test]
fn a_service_can_refuse_replays() {
    within("the snapshot is taken", || {
        let probe = Arc::<Probe>::default();
        let (_scratch, service) = builder(&probe).always_clone_states().fresh();
        service.answer(&5);
        service.snapshot().expect("a snapshot");
        assert_eq!((probe.replayed_calls.load(SeqCst), probe.live_clones.load(SeqCst)), (0, 1));
    });
}

#[test]
fn a_stop_ends_a_replay_at_its_next_entry_and_takes_a_snapshot() {
    within("the service stops", || {
        let probe = Arc::<Probe>::default();
        let (_scratch, service) = builder(&probe).snapshot_every(10).fresh();
        probe.holds_replay.store(true, SeqCst);
        service.send_batch(&[1; 10]).expect("sent").wait().expect("replies");
        until("the replay has begun", || probe.replayed_calls.load(SeqCst) == 1);
        thread::scope(|scope| {
            scope.spawn(|| service.stop().expect("stopped"));
            until("it is stopping", || service.send(&1).is_err());
            probe.holds_replay.store(false, SeqCst);
        });
        assert_eq!((probe.replayed_calls.load(SeqCst), probe.live_clones.load(SeqCst)), (1, 1));
    });
}

static OPENED_EFFECTS: AtomicU64 = AtomicU64::new(0);

fn open_effect() -> impl FnMut(&u64) + Send {
    OPENED_EFFECTS.fetch_add(1, SeqCst);
    |_| {}
}

disruptor! {
    struct Audited;
    input: amount: u64;
    reply: sum: u64;
    add(&amount, &mut sum, context) { state: Heavy } = add;
    audit(&amount) { effect } = open_effect();
    < journal -> add -> audit >
}

#[test]
fn a_replay_creates_no_effect() {
    within("the snapshot is taken", || {
        let (scratch, probe) = (temporary(), Arc::<Probe>::default());
        let audited = Audited { add: Heavy { sum: 0, probe: Arc::clone(&probe) } };
        let service = audited.service().timeout(LONG).started(&scratch);
        service.answer(&5);
        service.snapshot().expect("a snapshot");
        assert_eq!((probe.replayed_calls.load(SeqCst), OPENED_EFFECTS.load(SeqCst)), (1, 1));
    });
}

/// Its clones share the sum, against the rules.
struct Shared(Arc<Mutex<i64>>);

impl Clone for Shared {
    fn clone(&self) -> Self {
        thread::sleep(Duration::from_millis(11));
        Self(Arc::clone(&self.0))
    }
}

impl State for Shared {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        into.extend(lock(&self.0).to_le_bytes());
        Ok(())
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        *lock(&self.0) = i64::from_le_bytes(bytes.try_into()?);
        Ok(())
    }
}

disruptor! {
    struct Sharing;
    input: amount: i64;
    reply: sum: i64;
    add(&amount) -> sum { state: Shared } = |shared, amount| {
        assert!(!is_replay(), "it would change the live state");
        let mut sum = lock(&shared.0);
        *sum += amount;
        *sum
    };
    < journal -> add >
}

#[test]
fn a_shared_state_that_is_back_at_its_initial_value_is_not_replayed() {
    within("the snapshot is taken", || {
        let scratch = temporary();
        let sharing = Sharing { add: Shared(Arc::default()) };
        let service = sharing.service().timeout(LONG).started(&scratch);
        for amount in [5, 5, 5, -15] {
            service.answer(&amount);
        }
        service.snapshot().expect("a snapshot");
        assert_eq!(service.status().warnings, vec![]);
    });
}
