use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use super::*;

const MIB: usize = 1 << 20;

/// Reserves 1 MiB at a time until a reservation fails.
fn fill(account: &Account, purpose: Use) -> Vec<Reservation> {
    std::iter::from_fn(|| account.try_reserve(purpose, MIB)).take(1000).collect()
}

fn is_ready(future: std::pin::Pin<&mut impl Future>) -> bool {
    future.poll(&mut Context::from_waker(Waker::noop())).is_ready()
}

#[test]
fn each_purpose_has_its_own_row() {
    for (index, (purpose, _)) in Budget::default().usage().used_bytes.into_iter().enumerate() {
        assert_eq!(purpose as usize, index, "{}", purpose.name());
    }
}

#[test]
fn a_greedy_client_leaves_room_for_other_clients_and_pipelines() {
    let budget = Budget::new(128 * MIB);
    let greedy = fill(&budget.account("a").with_client(1), Use::Requests);
    assert_eq!(greedy.len(), 32, "half of the share");
    let crowd: Vec<_> = (2..50).map(|id| fill(&budget.account("a").with_client(id), Use::Requests)).collect();
    assert!(!crowd[0].is_empty());
    assert!(budget.account("b").with_client(99).try_reserve(Use::Requests, 16 * MIB).is_some());
    drop((greedy, crowd));
    assert_eq!((budget.take_peak_bytes() > 32 * MIB, budget.take_peak_bytes()), (true, 0));
}

#[test]
fn stages_and_rings_get_memory_while_clients_hold_the_whole_budget() {
    let budget = Budget::new(128 * MIB);
    let account = budget.account("a");
    let _all = account.charge(Use::Connections, 128 * MIB);
    assert!(account.try_reserve(Use::Requests, 5 * MIB).is_none());
    assert_eq!(fill(&account, Use::SmallRequests).len(), 3);
    for purpose in [Use::Stages, Use::Rings] {
        let first = account.try_reserve(purpose, 50 * MIB);
        assert!(first.is_some() && account.try_reserve(purpose, MIB).is_none());
    }
}

#[test]
fn a_burst_of_requests_leaves_room_for_connections() {
    let budget = Budget::new(128 * MIB);
    let _open = budget.client(1).charge(Use::Connections, 64 * MIB);
    let _burst = budget.account("a").charge(Use::Requests, 64 * MIB);
    assert!(budget.client(1).try_reserve(Use::Connections, MIB).is_some());
}

#[test]
fn only_one_request_at_a_time_exceeds_the_share() {
    let budget = Budget::new(128 * MIB);
    let first = budget.account("a").try_reserve(Use::Requests, 90 * MIB);
    assert!(first.is_some() && budget.account("b").try_reserve(Use::Requests, 90 * MIB).is_none());
    assert!(budget.account("a").try_reserve(Use::Windows, 17 * MIB).is_none(), "a cache never exceeds it");
}

#[test]
fn released_memory_goes_to_the_oldest_waiter_and_a_cancelled_wait_leaks_nothing() {
    let budget = Budget::new(128 * MIB);
    let account = budget.account("a");
    let held = account.charge(Use::Requests, 60 * MIB);
    let [mut first, mut second] = [(); 2].map(|()| account.empty(Use::Requests));
    assert!(!first.resize_within(40 * MIB, Duration::ZERO) && !account.is_contended(Use::Requests));
    {
        let (mut first, mut second) =
            (pin!(first.resize_async(40 * MIB)), pin!(second.resize_async(40 * MIB)));
        assert!(!is_ready(first.as_mut()) && !is_ready(second.as_mut()));
        assert_eq!(budget.usage().waiting, 2);
        drop(held);
        // The first waiter is dropped after it was granted the memory, but before it is polled again.
        assert!(!is_ready(second.as_mut()));
    }
    assert_eq!((first.bytes(), second.bytes(), budget.usage().waiting), (40 * MIB, 0, 0));
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| second.resize_within(40 * MIB, Duration::MAX));
        while !account.is_contended(Use::Requests) {
            std::thread::yield_now();
        }
        drop(first);
        assert!(waiter.join().expect("no panic"));
    });
    drop(second);
    assert_eq!(budget.usage().total_bytes(), 0);
}
