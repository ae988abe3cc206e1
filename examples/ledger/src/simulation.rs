//! Runs the ledger through simulated crashes, snapshots, failovers and retries.

use disruptor_service::Simulation;
use serde_json::json;

use super::{Bank, Ledger};

#[test]
fn money_is_conserved_and_only_the_bank_overdraws() {
    let accounts = ["bank", "anna", "ben"];
    Simulation::new(
        || Bank { business: Ledger::default() }.service(),
        move |random| {
            let amount = random.choose(&[json!(0), json!(3), json!(7), json!(u64::MAX), json!(-1)]);
            let (from, to) = (random.choose(&accounts), random.choose(&accounts));
            json!({"from": from, "to": to, "amount": amount}).to_string().into_bytes()
        },
    )
    .invariant("the balances add up to 0", |ledger: &Ledger| ledger.0.values().sum::<i128>() == 0)
    .invariant("only the bank overdraws", |ledger: &Ledger| {
        ledger.0.iter().all(|(account, balance)| account == "bank" || *balance >= 0)
    })
    .seeds(0..10)
    .assert();
}
