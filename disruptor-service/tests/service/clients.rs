//! Clients that number their calls, and send them again on a new connection.

use disruptor_service::{CallError, Phase};

use crate::bank::Command::{Add, Nothing, Poison};
use crate::bank::*;
use crate::connection::{Client, Outcomes};
use crate::support::{Operate, Prepare, temporary};

fn balances(outcomes: &Outcomes) -> Vec<(u64, i64)> {
    outcomes.iter().map(|(number, it)| (*number, it.as_ref().expect("a reply").value.0[0])).collect()
}

#[test]
fn a_resent_call_gets_its_first_reply_after_any_restart_and_any_number_of_other_calls() {
    let scratch = temporary();
    let start = || bank().log(options().id_window(1)).started(&scratch);
    let mut bank = start();
    let mut client = Client::connect(&bank, 7, None).expect("connected");
    let since = Some(client.0.sequence());
    client.send(0..3, 0, &Add(1, 1)).expect("sent");
    let mut first = client.receive(3);
    assert_eq!(balances(&first), [(0, 1), (1, 2), (2, 3)]);
    for (end, restart) in (4..).zip([None, Some(crash as fn(BankService)), Some(drop)]) {
        bank.answers(&vec![Nothing; 200]);
        if let Some(stop) = restart {
            stop(bank);
            bank = start();
        }
        let mut again = Client::connect(&bank, 7, since).expect("connected");
        assert_eq!(
            client.send(50..51, 0, &Add(1, 1)),
            Err(CallError::Recovering),
            "the old connection is over"
        );
        again.send(0..end, 0, &Add(1, 1)).expect("sent");
        let outcomes = again.receive(end as usize);
        assert_eq!(
            (&outcomes[..first.len()], balances(&outcomes).pop()),
            (&first[..], Some((end - 1, end as i64)))
        );
        (client, first) = (again, outcomes);
    }
    assert_eq!((ledger(&bank).balances[&1], bank.status().recovery_from > 0), (6, true));
}

#[test]
fn a_new_connection_finds_the_calls_that_the_old_one_left_in_flight() {
    let (_scratch, bank) = bank().fresh();
    for round in 0..20 {
        let numbers = 5 * round..5 * round + 5;
        let connect = || Client::connect(&bank, 7, Some(-1)).expect("connected");
        connect().send(numbers.clone(), numbers.start, &Add(1, 1)).expect("sent");
        let mut client = connect();
        assert!(client.0.is_retry(numbers.end - 1) && !client.0.is_retry(numbers.end));
        client.send(numbers.clone(), numbers.start, &Add(1, 1)).expect("sent");
        assert!(balances(&client.receive(5)).into_iter().eq(numbers.map(|it| (it, it as i64 + 1))));
    }
}

#[test]
fn calls_must_ascend_and_stay_within_the_credit() {
    let (_scratch, bank) = bank().fresh();
    let mut client = Client::connect(&bank, 7, None).expect("connected");
    let credit = client.0.max_calls() as u64;
    client.send(5..6, 0, &Add(1, 1)).expect("a gap is allowed");
    for (numbers, acknowledged) in [(5..6, 0), (6..credit + 1, 0), (u64::MAX - 1..u64::MAX, 6)] {
        assert!(matches!(client.send(numbers, acknowledged, &Add(1, 1)), Err(CallError::Invalid { .. })));
    }
    assert_eq!((balances(&client.receive(1)), ledger(&bank).balances[&1]), (vec![(5, 1)], 1));
}

#[test]
fn a_skipped_call_says_so_when_it_is_resent_and_the_calls_around_it_count_once() {
    let (_scratch, bank) = bank().fresh();
    let mut client = Client::connect(&bank, 7, None).expect("connected");
    let inputs =
        [Add(1, 1), Poison, Add(1, 1)].map(|it| client.0.encode(&it, None).expect("encoded").to_vec());
    let send = |client: &mut Client| {
        client.0.try_send(0, 0, std::time::Instant::now(), inputs.iter().map(Vec::as_slice)).expect("sent");
        client.receive(3)
    };
    assert_eq!(balances(&send(&mut client)), [(0, 1)]);
    bank.reach(Phase::Failed);
    assert!(matches!(Client::connect(&bank, 7, Some(-1)), Err(CallError::Failed(_))));
    bank.skip(1).expect("skipped");
    bank.recover();
    let mut outcomes = send(&mut Client::connect(&bank, 7, Some(-1)).expect("connected"));
    assert_eq!(outcomes.remove(1), (1, Err(CallError::Skipped { sequence: 1 })));
    assert_eq!(balances(&outcomes), [(0, 1), (2, 2)]);
}
