//! Runs the auction through simulated crashes, failovers and reconnects, and checks its contract.

use std::cell::RefCell;
use std::collections::BTreeMap;

use disruptor_service::simulation::{Random, View};
use disruptor_service::{Caller, SessionEvent, Simulation};

use super::{Auction, Command, House, Lot, Notice, auction};

type Entry<'a> = View<'a, Auction<()>>;

/// Lets a rule see the house before the entry, too. All replicas have one log, so they share the record.
fn with_before(rule: fn(&Entry<'_>, &House, &House) -> bool) -> impl Fn(&mut Entry<'_>) -> bool {
    let houses = RefCell::new(BTreeMap::new());
    move |entry| {
        let (after, mut houses): (House, _) = (entry.state(), houses.borrow_mut());
        let before = houses.get(&(entry.sequence() - 1)).filter(|_| entry.call().is_some());
        let holds = before.is_none_or(|before| rule(entry, before, &after));
        houses.insert(entry.sequence(), after);
        holds
    }
}

fn any_command(random: &mut Random) -> Command {
    let lot = random.number(1..6);
    match random.number(0..10) {
        0 => Command::Offer { item: format!("vase {lot}"), seconds: random.choose(&[0, 1, 60, 3_600]) },
        1 => Command::Close { lot },
        2 => Command::Paid { lot },
        _ => Command::Bid { lot, amount: random.number(0..100) as u32 },
    }
}

fn only_the_service_closes_and_pays(entry: &mut Entry<'_>) -> bool {
    let Some((Command::Close { .. } | Command::Paid { .. }, reply)) = entry.call() else { return true };
    // A timer that a later bid should have replaced would get another error.
    reply.as_ref().map_or_else(|error| error.starts_with("only the service"), |_| entry.caller().is_none())
}

fn exactly_the_higher_bids_on_open_lots_lead(entry: &Entry<'_>, before: &House, after: &House) -> bool {
    let Some((&Command::Bid { lot: id, amount }, reply)) = entry.call() else { return true };
    match before.lots.get(&id).filter(|lot| !lot.is_sold && amount > lot.price && entry.caller().is_some()) {
        Some(lot) => after.lots[&id] == Lot { price: amount, leader: entry.caller(), ..lot.clone() },
        None => reply.is_err() && after.lots == before.lots,
    }
}

fn exactly_the_loser_and_the_winner_are_told(entry: &Entry<'_>, before: &House, after: &House) -> bool {
    let mut expected = Vec::new();
    for old in before.lots.values() {
        let Lot { item, price: amount, leader, is_sold, .. } = after.lots[&old.id].clone();
        let notice = match (leader != old.leader, is_sold != old.is_sold) {
            (true, _) => Notice::Outbid { item, amount },
            (_, true) => Notice::Won { item, amount },
            _ => continue,
        };
        let sessions = before.present.iter().filter(|(_, bidder)| old.leader.as_ref() == Some(bidder));
        expected.extend(sessions.map(|(session, _)| (*session, notice.clone())));
    }
    entry.messages::<Notice>().into_iter().filter(|(_, notice)| *notice != Notice::Changed).eq(expected)
}

fn a_lot_is_paid_once_after_its_sale(entry: &Entry<'_>, before: &House, after: &House) -> bool {
    let Some((Command::Paid { lot }, Ok(_))) = entry.call() else { return true };
    before.lots[lot].is_sold && !before.lots[lot].is_paid && after.lots[lot].is_paid
}

fn a_session_is_present_while_it_is_open(entry: &mut Entry<'_>) -> bool {
    let house: House = entry.state();
    let has_closed = matches!(entry.session_event(), Some(SessionEvent::Closed(..)));
    let expected = entry.caller().filter(|_| !has_closed);
    entry.session().is_none_or(|session| house.present.get(&session) == expected.as_ref())
}

#[test]
fn the_rules_hold_through_crashes_and_failovers() {
    // Anna has two pages open.
    let report = Simulation::new(auction, any_command)
        .clients(["anna", "anna", "ben", "cleo"].map(Caller::user))
        .check("only the service closes and pays", only_the_service_closes_and_pays)
        .check("exactly the higher bids lead", with_before(exactly_the_higher_bids_on_open_lots_lead))
        .check("the loser and the winner are told", with_before(exactly_the_loser_and_the_winner_are_told))
        .check("a lot is paid once, after its sale", with_before(a_lot_is_paid_once_after_its_sale))
        .check("a session is present while it is open", a_session_is_present_while_it_is_open)
        .seeds(0..10)
        .assert();
    assert!(report.own_calls > 0 && report.messages > 0, "{report:?}");
}

#[test]
fn old_data_stays_readable() {
    auction().assert_contract("contract.json");
}
