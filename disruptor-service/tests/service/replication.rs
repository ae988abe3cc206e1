//! A leader whose replication the test holds back.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use disruptor_engine::Consumer;
use disruptor_service::{
    Builder, Declaration, Phase, Service, Start, Stream, disruptor, is_internal, state_as_json,
};
use testkit::{LONG, until};

use crate::bank::options;
use crate::support::{Operate, open_stream, temporary};

/// `unmarshal` panics on this input.
const POISON: u64 = 666;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Total(u64);

state_as_json!(Total);

fn add(total: &mut Total, amount: &u64) -> u64 {
    total.0 += amount;
    total.0
}

disruptor! {
    struct Diamond;
    ring: 16;
    input: raw: u64;
    reply: total: u64;
    unmarshal(&raw) -> amount: u64;
    business(&amount) -> total { state: Total } = add;
    < journal -> (replicate, unmarshal) -> business >
}

disruptor! {
    /// Its wait strategy gives each stage its own thread.
    struct Threaded;
    ring: 16;
    wait: Blocking;
    input: raw: u64;
    reply: total: u64;
    unmarshal(&raw) -> amount: u64;
    business(&amount) -> total { state: Total } = add;
    < journal -> (replicate, unmarshal) -> business >
}

struct Leader<D: Declaration> {
    service: Service<D>,
    replication: Consumer,
    /// The number of calls that `unmarshal` has seen.
    unmarshalled: Arc<AtomicU64>,
    /// Closing the log waits for its replication, so this must be dropped last.
    _log: Stream,
}

type Unmarshal = Box<dyn Fn(&u64) -> u64 + Send + Sync>;

impl<D: Declaration> Leader<D> {
    fn start(directory: &Path, declare: impl FnOnce(Arc<Unmarshal>) -> Builder<D>) -> Self {
        let (unmarshalled, log) = (Arc::<AtomicU64>::default(), options().commit_after("standby"));
        let (seen, log) = (Arc::clone(&unmarshalled), log.open(directory.join("log")).expect("opened"));
        let unmarshal: Unmarshal = Box::new(move |raw| {
            seen.fetch_add(1, SeqCst);
            assert_ne!(*raw, POISON, "poisoned");
            *raw
        });
        let replication = log.named("standby", Start::First).expect("a consumer");
        let service = declare(Arc::new(unmarshal)).timeout(LONG).detached();
        service.lead();
        service.attach(log.clone(), open_stream(directory, "outputs")).expect("attached");
        service.recover();
        Self { service, replication, unmarshalled, _log: log }
    }

    /// Commits this many further calls.
    fn commit(&mut self, mut calls: usize) {
        while calls > 0 {
            let entry = self.replication.next_within(LONG).expect("readable").expect("an entry");
            calls -= usize::from(!is_internal(&entry));
        }
        self.replication.done().expect("confirmed");
    }

    fn until_unmarshalled(&self, calls: u64) {
        until("`unmarshal` has run", || self.unmarshalled.load(SeqCst) == calls);
    }
}

macro_rules! tests {
    ($module:ident, $declaration:ident) => {
        mod $module {
            use super::*;

            fn leader(directory: &Path) -> Leader<$declaration<(), ()>> {
                Leader::start(directory, |unmarshal| {
                    $declaration { unmarshal: move |raw: &u64| unmarshal(raw), business: Total(0) }.service()
                })
            }

            #[test]
            fn unmarshal_works_during_replication_and_business_waits_for_both() {
                let scratch = temporary();
                let mut leader = leader(scratch.path());
                let total = |leader: &Leader<$declaration<(), ()>>| leader.service.read(|it: &Total| it.0);
                let [first, second, third] = [1, 2, 3].map(|calls| {
                    let pending = leader.service.send(&1).expect("sent");
                    leader.until_unmarshalled(calls);
                    pending
                });
                assert!(total(&leader) == 0 && !first.is_ready());
                leader.commit(2);
                assert_eq!([first, second].map(|it| it.wait().expect("a reply").value), [1, 2]);
                assert!(total(&leader) == 2 && !third.is_ready());

                // More calls than the ring has slots.
                let rest = leader.service.send_batch(&[1; 100]).expect("sent");
                leader.commit(101);
                assert_eq!(rest.wait().expect("replies").value, (4..=103).collect::<Vec<_>>());

                let abandoned = leader.service.send(&1).expect("sent");
                leader.service.detach();
                assert!(abandoned.wait().is_err_and(|error| error.may_be_applied()));
            }

            #[test]
            fn a_failure_in_unmarshal_counts_only_once_its_call_is_committed() {
                let scratch = temporary();
                let mut leader = leader(scratch.path());
                let [first, poison] = [1, POISON].map(|raw| leader.service.send(&raw).expect("sent"));
                leader.until_unmarshalled(2);
                leader.commit(1);
                assert_eq!(first.wait().expect("a reply").value, 1);
                assert!(leader.service.skip(1).is_err() && leader.service.status().phase == Phase::Live);
                leader.commit(1);
                assert!(poison.wait().is_err());
                assert_eq!(leader.service.status().failure.and_then(|it| it.sequence), Some(1));
            }
        }
    };
}

tests!(by_default, Diamond);
tests!(on_own_threads, Threaded);
