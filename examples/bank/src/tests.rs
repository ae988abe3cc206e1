use disruptor_service::Simulation;
use disruptor_service::simulation::{Fault, Random, Services};

use super::*;

fn transfer(random: &mut Random) -> Input<Transfer, Credit> {
    let mut account =
        || ["bank", "anna", "ben", "cleo", "dan", "eve"][random.number(0..6) as usize].to_owned();
    Input::Call(Transfer { from: account(), to: account(), cents: random.number(1..100) as u32 })
}

fn totals(services: &Services<'_>) -> impl Iterator<Item = i64> {
    services.states::<Accounts>().into_iter().map(|accounts| accounts.0.values().sum())
}

#[test]
fn money_is_conserved_across_partitions() {
    let report = Simulation::new(bank, transfer)
        .seeds(0..20)
        .settled("money is conserved", |services| totals(services).sum::<i64>() == 0)
        .settled("an account is in one partition", |services| {
            let names: Vec<_> =
                services.states::<Accounts>().into_iter().flat_map(|it| it.0.into_keys()).collect();
            names.len() == std::collections::BTreeSet::from_iter(&names).len()
        })
        .assert();
    assert!(report.delivered > 0 && report.failovers > 0, "{report:?}");
}

#[test]
fn money_moves_between_partitions() {
    let simulation = Simulation::new(bank, transfer)
        .second_process(false)
        .settled("each partition keeps its money", |services| totals(services).all(|total| total == 0));
    assert_eq!(simulation.run().expect_err("it doesn't").fault, Fault::Invariant);
}
