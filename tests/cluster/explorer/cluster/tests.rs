//! Shows that the model's checks can fail.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;

use super::Check;
use super::bank::{Unpaid, check_money, check_partition};
use super::builds::NewCall;
use super::effects::{count_late_calls, epochs_led};
use super::finding::Checked;
use super::model::{Existence, Kind, Log, Model, ORDERS, Replica, Sent};
use super::placement::{Placed, check_even_leaders, check_even_replicas};
use super::service::{check_ledger, check_shop};

/// The events `a`, `b` and `c` were sent, and the first two are known to be at 0 and 1.
fn model(retention: &str) -> Model {
    let mut model = Model::default();
    model.logs.insert(ORDERS.into(), Log::new(Kind::Stream, Existence::Live, retention));
    model
        .sent
        .extend(["a", "b", "c"].map(|name| (name.into(), Sent { time: Duration::ZERO, is_retried: true })));
    for (sequence, name) in [(0, "a"), (1, "b"), (1, "b")] {
        model.observe(ORDERS, sequence, name, "a test").expect("it is consistent");
    }
    model
}

#[track_caller]
fn assert_finds(checked: Checked, check: Check) {
    assert_eq!(checked.expect_err("a finding").check, check);
}

#[test]
fn a_name_and_its_sequence_stay_together() {
    assert_finds(model("all").observe(ORDERS, 1, "c", "a test"), Check::Changed);
    assert_finds(model("all").observe(ORDERS, 2, "a", "a test"), Check::Doubled);
    assert_finds(model("all").observe(ORDERS, 2, "d", "a test"), Check::Invented);
}

#[test]
fn a_rewind_frees_only_the_later_sequences() {
    let mut model = model("all");
    model.log(ORDERS).rewind(1);
    assert_eq!(model.observe(ORDERS, 1, "c", "a test"), Ok(()));
    assert_finds(model.observe(ORDERS, 0, "b", "a test"), Check::Changed);
}

#[test]
fn only_retention_may_remove_events() {
    let check = |retention, first, sequences: &[u64], seconds| {
        let replica = Replica { server: "n1", first, end: 2, sequences: sequences.iter().copied().collect() };
        model(retention).check_replica(ORDERS, &replica, Duration::from_secs(seconds))
    };
    assert_eq!(check("all", 0, &[0, 1], 9), Ok(()));
    assert_finds(check("all", 1, &[1], 9), Check::Lost);
    assert_eq!(check("8s", 1, &[1], 9), Ok(()));
    assert_finds(check("8s", 1, &[1], 7), Check::RemovedEarly);
    assert_eq!(check("1MiB", 1, &[1], 0), Ok(()));
    assert_finds(check("1MiB", 0, &[0], 0), Check::Lost);
}

#[test]
fn the_ledgers_model_finds_wrong_replies_answers_and_outputs() {
    let deposit = json!({"from": "bank", "to": "anna", "amount": 5});
    let inputs =
        BTreeMap::from([(0, deposit.clone()), (2, json!({"from": "anna", "to": "ben", "amount": 6}))]);
    let check = |is_covered: bool, balance: i64, outputs: &[_]| {
        let mut calls = Log::new(Kind::Calls, Existence::Live, "all");
        calls.note_reply(2, json!({"ok": is_covered}).to_string())?;
        calls.note_answer(1, r#"{"account": "anna"}"#, json!({"balance": balance}).to_string())?;
        check_ledger(&inputs, &calls, outputs)
    };
    let outputs = [deposit];
    assert_eq!(check(false, 5, &outputs), Ok(()));
    assert_finds(check(true, 5, &outputs), Check::WrongReply);
    assert_finds(check(false, 0, &outputs), Check::WrongReply);
    assert_finds(check(false, 5, &[json!({})]), Check::WrongReply);
    assert_finds(check(false, 5, &[]), Check::Stuck);
}

#[test]
fn a_new_call_must_be_logged_whole_and_after_the_last_deploy() {
    let input = json!({"Transfer": {"from": "bank", "to": "ben", "amount": 5, "fee": 1}});
    let call = NewCall::new(&input.to_string());
    assert_eq!(call.check_logged(Some(&input), None), Ok(()));
    assert_finds(call.check_logged(None, Some("n2")), Check::Deploy);
    let trimmed = json!({"Transfer": {"from": "bank", "to": "ben", "amount": 5}});
    assert_finds(call.check_logged(Some(&trimmed), None), Check::Deploy);
}

#[test]
fn the_books_of_the_shop_show_a_lost_or_repeated_message() {
    let inputs = [(3, json!({"Deposit": {"owner": "anna", "cents": 100}}))].into();
    let check = |placed, sold_cents: u64, anna: u64, order: &str| {
        let book = json!({"placed": placed, "reserved": {"2": 30}, "sold_cents": sold_cents});
        let accounts = json!({"cents": {"anna": anna, "shop": 20}, "reserved": {order: ["anna", 30]}});
        check_shop(&book, &accounts, &inputs)
    };
    assert_eq!(check(json!({}), 20, 50, "2"), Ok(()));
    assert_finds(check(json!({}), 20, 20, "2"), Check::Lost);
    assert_finds(check(json!({}), 25, 50, "2"), Check::Lost);
    assert_finds(check(json!({"3": 5}), 20, 50, "2"), Check::Lost);
    assert_finds(check(json!({}), 20, 50, "1"), Check::Lost);
}

#[test]
fn the_banks_model_finds_wrong_balances_and_lost_or_repeated_credits() {
    let check = |credits: u64, reply: &str, balance: &str, totals| {
        let mut inputs = BTreeMap::from([(0, json!({"from": "bank", "to": "eve", "cents": 5}))]);
        inputs.extend((1..=credits).map(|at| (at, json!(r#"@message {"to":"eve","cents":5}"#))));
        let mut calls = Log::new(Kind::Calls, Existence::Live, "all");
        calls.note_reply(0, reply.to_owned())?;
        calls.note_answer(9, r#""eve""#, balance.to_owned())?;
        let mut unpaid = Unpaid::new();
        check_partition(&["bank".to_owned(), "eve".to_owned()], &inputs, &calls, &mut unpaid)?;
        check_money(&unpaid, &totals)
    };
    let ok = r#"{"Ok":null}"#;
    assert_eq!(check(1, ok, "5", json!([-5, 5])), Ok(()));
    assert_finds(check(1, ok, "0", json!([0])), Check::WrongReply);
    assert_finds(check(1, r#"{"Err":""}"#, "5", json!([0])), Check::WrongReply);
    assert_finds(check(0, ok, "0", json!([0])), Check::Money);
    assert_finds(check(2, ok, "10", json!([0])), Check::Money);
    assert_finds(check(1, ok, "5", json!([-5, 10])), Check::Money);
}

#[test]
fn an_uneven_spread_is_found() {
    let names = |letters: &str| Vec::from_iter(letters.chars().map(String::from));
    // Each pipeline's first voter leads.
    let on = |all: &[&str]| {
        let placed = |it: &str| Placed { leader: it[..1].to_owned(), voters: names(it) };
        all.iter().map(|it| (it.to_string(), placed(it))).collect()
    };
    assert_eq!(check_even_replicas(&on(&["abc", "dab"]), &names("abcd")), Ok(()));
    assert_finds(check_even_replicas(&on(&["abc", "bac"]), &names("abcd")), Check::Uneven);
    assert_finds(check_even_replicas(&on(&["abc"]), &names("bcd")), Check::Uneven);
    assert_eq!(check_even_leaders(&on(&["abc", "bac"])), Ok(()));
    assert_finds(check_even_leaders(&on(&["abc", "acb"])), Check::Uneven);
}

#[test]
fn only_the_effects_of_a_former_term_are_late() {
    let count = |role: &str| {
        let output = format!("1 of nut\n2 of nut\npipeline `shed`: this server is {role}\n3 of nut\n");
        count_late_calls(&output, "shed", &[" of nut".to_owned()])
    };
    assert_eq!(count("a standby of `n2`"), 2);
    assert_eq!(count("the leader, in epoch 3"), 0);
    assert_eq!(epochs_led("pipeline `shed`: this server is the leader, in epoch 3, as `n1`", "shed"), [3]);
}
