//! Checks what the ledger's clients saw against a sequential model.
//!
//! Each reply includes its sequence, so the check doesn't have to search for a valid order. The history is
//! linearizable if the order of the sequences is consistent with real time, and the model gives the same
//! replies in that order.

use std::time::Instant;

use serde_json::{Value, json};

/// The accounts. Only the first account may overdraw.
pub(super) const ACCOUNTS: [&str; 6] = ["bank", "anna", "ben", "cleo", "dan", "eve"];

pub(super) type Balances = [i64; ACCOUNTS.len()];

/// A transfer between two indexes of [`ACCOUNTS`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) amount: i64,
}

impl Transfer {
    /// Returns the call's input, which is also the output if the transfer is booked.
    pub(super) fn to_json(self) -> Value {
        json!({"from": ACCOUNTS[self.from], "to": ACCOUNTS[self.to], "amount": self.amount})
    }
}

/// A call that got its reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) transfer: Transfer,
    /// When the first attempt and the successful attempt were sent, and when the reply arrived.
    pub(super) begun: Instant,
    pub(super) sent: Instant,
    pub(super) answered: Instant,
    pub(super) sequence: i64,
    pub(super) is_booked: bool,
}

/// The result of a query: a balance after the input with this sequence.
#[derive(Clone, Copy, Debug)]
pub(super) struct Query {
    pub(super) account: usize,
    pub(super) sequence: i64,
    pub(super) balance: i64,
}

/// Returns the violations. `calls` must contain every call that may have taken effect.
pub(super) fn check(calls: &mut [Call], queries: &[Query]) -> Vec<String> {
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
        let queries = queries.map(|(account, sequence, balance)| Query { account, sequence, balance });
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
}
