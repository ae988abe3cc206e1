//! Checks what the ledger's clients saw against a sequential model.
//!
//! Each reply includes its sequence, so the check doesn't have to search for a valid order. The history is
//! linearizable if the order of the sequences is consistent with real time, and the model gives the same
//! replies in that order.

use std::time::Instant;

use serde_json::{Value, json};

/// The accounts. Only the first account may overdraw.
pub(crate) const ACCOUNTS: [&str; 6] = ["bank", "anna", "ben", "cleo", "dan", "eve"];

pub(crate) type Balances = [i64; ACCOUNTS.len()];

/// A transfer between two indexes of [`ACCOUNTS`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) amount: i64,
}

impl Transfer {
    /// Returns the call's input, which is also the output if the transfer is booked.
    pub(crate) fn to_json(self) -> Value {
        json!({"from": ACCOUNTS[self.from], "to": ACCOUNTS[self.to], "amount": self.amount})
    }
}

/// A call that got its reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call {
    pub(crate) transfer: Transfer,
    /// When the first attempt and the successful attempt were sent, and when the reply arrived.
    pub(crate) begun: Instant,
    pub(crate) sent: Instant,
    pub(crate) answered: Instant,
    pub(crate) sequence: i64,
    pub(crate) is_booked: bool,
}

/// The result of a query: a balance after the input with this sequence.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Query {
    pub(crate) account: usize,
    pub(crate) sequence: i64,
    pub(crate) balance: i64,
    /// When the query was sent and answered, if it is linearizable.
    pub(crate) span: Option<(Instant, Instant)>,
}

/// Returns the violations. `calls` must contain every call that may have taken effect.
pub(crate) fn check(calls: &mut [Call], queries: &[Query]) -> Vec<String> {
    calls.sort_by_key(|call| call.sequence);
    let mut problems = Vec::new();
    // `states[n]` holds the balances after `n` calls.
    let mut states = vec![Balances::default()];
    let mut begun_last: Option<&Call> = None;
    for (index, call) in calls.iter().enumerate() {
        let (Transfer { from, to, amount }, mut balances) = (call.transfer, states[index]);
        let is_covered = from == 0 || balances[from] >= amount;
        if is_covered {
            balances[from] -= amount;
            balances[to] += amount;
        }
        states.push(balances);
        if call.is_booked != is_covered {
            problems.push(format!("the model gives another reply to {call:?}"));
        }
        if index > 0 && calls[index - 1].sequence == call.sequence {
            problems.push(format!("two calls have the sequence {}", call.sequence));
        }
        if let Some(other) = begun_last.filter(|other| other.begun > call.answered) {
            problems.push(format!("call {} began after call {} was answered", other.sequence, call.sequence));
        }
        begun_last = begun_last.filter(|other| other.begun > call.begun).or(Some(call));
    }
    for query in queries {
        let expected = states[calls.partition_point(|call| call.sequence <= query.sequence)][query.account];
        if query.balance != expected {
            problems.push(format!("the model has the balance {expected} for {query:?}"));
        }
    }
    problems.extend(check_linearizable(calls, queries));
    problems
}

/// Checks that each linearizable query sees whatever a call or such a query had shown before it was sent, and
/// no call that began after its answer. `calls` are in order.
fn check_linearizable(calls: &[Call], queries: &[Query]) -> Vec<String> {
    let queries = || queries.iter().filter_map(|query| Some((query, query.span?)));
    let mut shown: Vec<_> = calls.iter().map(|call| (call.answered, call.sequence)).collect();
    shown.extend(queries().map(|(query, (_, answered))| (answered, query.sequence)));
    shown.sort();
    for index in 1..shown.len() {
        shown[index].1 = shown[index].1.max(shown[index - 1].1);
    }
    let mut problems = Vec::new();
    for (query, (sent, answered)) in queries() {
        let earlier = shown[..shown.partition_point(|(time, _)| *time < sent)].last();
        if let Some((_, sequence)) = earlier.filter(|(_, sequence)| *sequence > query.sequence) {
            problems.push(format!("the sequence {sequence} was answered before the stale {query:?}"));
        }
        let last = calls[..calls.partition_point(|call| call.sequence <= query.sequence)].last();
        if let Some(call) = last.filter(|call| call.begun > answered) {
            problems.push(format!("call {} began after it was seen by {query:?}", call.sequence));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The bank pays 5 to an account, which then pays 5 twice. The second payment is refused.
    fn history() -> (Vec<Call>, Vec<Query>) {
        let start = Instant::now();
        let call = |index: u32, from, to, is_booked| {
            let begun = start + Duration::from_secs(2) * index;
            let (transfer, answered) = (Transfer { from, to, amount: 5 }, begun + Duration::from_secs(1));
            Call { transfer, begun, sent: begun, answered, sequence: i64::from(index) * 2, is_booked }
        };
        let queries = [(1, 1, 5), (1, 2, 0), (2, 9, 5)];
        let queries =
            queries.map(|(account, sequence, balance)| Query { account, sequence, balance, span: None });
        (vec![call(0, 0, 1, true), call(1, 1, 2, true), call(2, 1, 2, false)], queries.to_vec())
    }

    fn problems(change: impl FnOnce(&mut [Call], &mut [Query])) -> String {
        let (mut calls, mut queries) = history();
        change(&mut calls, &mut queries);
        check(&mut calls, &queries).join("\n")
    }

    #[test]
    fn each_kind_of_violation_is_found() {
        assert_eq!(problems(|_, _| {}), "");
        assert!(problems(|calls, _| calls[2].is_booked = true).contains("another reply"));
        assert!(problems(|calls, _| calls[2].sequence = 2).contains("two calls"));
        assert!(problems(|calls, _| calls[0].begun = calls[2].begun).contains("began after"));
        assert!(problems(|_, queries| queries[2].balance = 10).contains("the balance 5"));
    }

    #[test]
    fn linearizable_query_sees_exactly_the_calls_that_its_time_allows() {
        // The query sees the first two calls.
        let at = |time: fn(&[Call]) -> Instant| {
            problems(|calls, queries| {
                let sent = time(calls) + Duration::from_millis(1);
                queries[1].span = Some((sent, sent));
            })
        };
        assert_eq!(at(|calls| calls[1].begun) + &at(|calls| calls[2].begun), "");
        assert!(at(|calls| calls[2].answered).contains("stale"));
        assert!(at(|calls| calls[0].answered).contains("after it was seen"));
    }

    #[test]
    fn linearizable_query_sees_what_an_earlier_one_saw() {
        let found = problems(|calls, queries| {
            let span = |millis| calls[1].begun + Duration::from_millis(millis);
            (queries[1].span, queries[0].span) = (Some((span(1), span(2))), Some((span(3), span(4))));
        });
        assert!(found.contains("stale"), "{found}");
    }
}
