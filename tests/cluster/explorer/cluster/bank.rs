//! Checks `examples/bank`, which debits a transfer in one partition, and credits it in another.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::Cluster;
use super::finding::{Checked, check, ensure};
use super::http::API;
use super::model::Log;
use super::service::Service;

/// What precedes a channel's message in a log.
const MESSAGE: &str = "@message ";

/// How much more often each amount was debited than credited, by its payee and its cents.
pub(super) type Unpaid = BTreeMap<(String, i64), i64>;

impl Cluster {
    /// Call this while no message waits.
    pub(super) async fn check_bank(&self, bank: &Service) -> Checked {
        let server = self.any_member();
        let ask = async |path: &str, body: &str| {
            let response = self.ask(server, format!("POST {API}/{}/{path}", bank.name), body).await;
            ensure!(response.is_ok(), Unavailable, "{server} answers `{path}` with {response}");
            Ok(response.json())
        };
        let mut unpaid = Unpaid::new();
        for (name, accounts) in bank.logs.iter().zip(bank.partitions.iter().flat_map(|it| &it.keys)) {
            for account in accounts {
                let query = json!(account).to_string();
                let answer = ask(&format!("query?key={account}"), &query).await?;
                let seen = answer["sequence"].as_i64().unwrap_or(-1);
                let noted = self.model_mut().log(name).note_answer(seen, &query, answer["reply"].to_string());
                self.note(noted);
            }
            // The read covers only what was answered before it.
            let calls = self.model().logs[name].clone();
            let inputs = self.read_all(server, name).await?;
            self.note(check_partition(accounts, &inputs, &calls, &mut unpaid));
        }
        if self.model().logs.values().any(|log| log.was_resumed) {
            self.tell("  a channel was resumed, so the money needn't add up");
            return Ok(());
        }
        check_money(&unpaid, &ask("query/total", "null").await?["reply"])
    }
}

/// Compares a partition's replies and answers with a sequential model. `inputs` is its whole log.
pub(super) fn check_partition(
    accounts: &[String],
    inputs: &BTreeMap<u64, Value>,
    calls: &Log,
    unpaid: &mut Unpaid,
) -> Checked {
    let mut balances: BTreeMap<String, i64> = BTreeMap::new();
    let mut answers = calls.answers.iter().peekable();
    // All inputs are booked even after a finding, so that `unpaid` is complete.
    let mut checked = Ok(());
    for (sequence, input) in
        inputs.iter().map(|(at, it)| (at.cast_signed(), Some(it))).chain([(i64::MAX, None)])
    {
        while let Some(((seen, query), answer)) = answers.next_if(|((seen, _), _)| *seen < sequence) {
            let right = balances.get(query.trim_matches('"')).unwrap_or(&0).to_string();
            let is_right = *answer == right;
            checked = checked.and(check!(
                is_right,
                WrongReply,
                "at {seen}, {query} got {answer} instead of {right}"
            ));
        }
        let Some(input) = input else { break };
        let message = input.as_str().and_then(|text| text.strip_prefix(MESSAGE)?.parse::<Value>().ok());
        let input = message.as_ref().unwrap_or(input);
        let (to, cents) =
            (input["to"].as_str().unwrap_or_default(), input["cents"].as_i64().unwrap_or_default());
        let from = input["from"].as_str();
        let account = from.unwrap_or(to).to_owned();
        checked =
            checked.and(check!(accounts.contains(&account), WrongReply, "{input} is with {accounts:?}"));
        let balance = balances.entry(account).or_default();
        let debits = match from {
            None => -1,
            Some(from) => i64::from(from == "bank" || *balance >= cents),
        };
        *balance -= debits * cents;
        *unpaid.entry((to.to_owned(), cents)).or_default() += debits;
        if let Some(reply) = calls.replies.get(&sequence.cast_unsigned()) {
            let is_right = reply.starts_with(if debits == 1 { r#"{"Ok""# } else { r#"{"Err""# });
            checked = checked.and(check!(is_right, WrongReply, "the call {input} at {sequence} got {reply}"));
        }
    }
    checked
}

/// `totals` has the sum of each partition's balances.
pub(super) fn check_money(unpaid: &Unpaid, totals: &Value) -> Checked {
    for ((to, cents), count) in unpaid {
        ensure!(*count <= 0, Money, "a transfer is never credited: {cents} cents for {to}");
        ensure!(*count >= 0, Money, "a credit has no debit of its own: {cents} cents for {to}");
    }
    let sum: Option<i64> = totals.as_array().and_then(|all| all.iter().map(Value::as_i64).sum());
    check!(sum == Some(0), Money, "the partitions hold {totals} cents")
}
