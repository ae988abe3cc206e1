//! Describes a service well enough to load it. `docs/internals/explorer.md` has the format.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde::Deserialize;
use serde_json::{Value, json};

use super::finding::{Checked, check, ensure};
use super::model::Log;

/// What stands for a number in a call, which makes the call unique.
const NUMBER: &str = "$n";

const RECENT_REPLIES: usize = 4;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Service {
    /// By default that of its program.
    #[serde(default)]
    pub(super) name: String,
    /// Also the name of its file.
    #[serde(skip)]
    pub(super) program: String,
    /// The service's name, or those of its partitions.
    #[serde(skip)]
    pub(super) logs: Vec<String>,
    pub(super) partitions: Option<Partitions>,
    calls: Vec<String>,
    /// Inputs that refer to the number in an earlier reply `{"Ok": NUMBER}`.
    #[serde(default)]
    later_calls: Vec<String>,
    /// Another service of the same program.
    partner: Option<Box<Service>>,
    #[serde(default)]
    pub(super) queries: Vec<Query>,
    /// Whether no two outputs have the same data.
    #[serde(default)]
    pub(super) unique_outputs: bool,
    /// Whether all timers fire within seconds.
    #[serde(default)]
    pub(super) timers_end: bool,
    /// How the lines end that the service's only effect prints, one for each call.
    #[serde(default)]
    pub(super) effect_lines: Vec<String>,
    /// An input for which a stage returns an error.
    pub(super) failing_call: Option<String>,
    pub(super) next_version: Option<Version>,
    /// An environment variable with which the program gives other results for each call.
    pub(super) other_build: Option<String>,
    pub(super) new_build: Option<NewBuild>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Partitions {
    /// The field of a call that has its key.
    field: String,
    /// The keys that the calls and queries use, for each partition.
    pub(super) keys: Vec<Vec<String>>,
}

/// A build that adds to the service's input, and needs no version.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NewBuild {
    /// The environment variable that chooses it.
    pub(super) variable: String,
    /// Inputs that only this build knows.
    pub(super) calls: Vec<String>,
    /// The fields that it adds to an old call, with their values.
    #[serde(default)]
    defaults: BTreeMap<String, Value>,
}

impl NewBuild {
    /// Makes an old call in the log look as it was sent.
    pub(super) fn remove_defaults(&self, input: &mut Value) {
        let Some(fields) = input.as_object_mut() else { return };
        fields.retain(|name, value| self.defaults.get(name) != Some(value));
        fields.values_mut().for_each(|value| self.remove_defaults(value));
    }
}

/// A version to which the service can be upgraded.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Version {
    pub(super) number: u32,
    /// The environment variable with which the program has it. A new log begins at its program's version.
    pub(super) variable: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Query {
    pub(super) name: Option<String>,
    /// Chooses the partition.
    pub(super) key: Option<String>,
    #[serde(default)]
    pub(super) body: String,
}

impl Service {
    pub(crate) fn read(directory: &Path, name: &str) -> Result<Self, String> {
        let path = directory.join(format!("{name}.toml"));
        let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
        let text = fs::read_to_string(&path).map_err(|error| failed(&error))?;
        let mut service: Self = toml::from_str(&text).map_err(|error| failed(&error))?;
        let is_valid = |call: &String| {
            call.contains(NUMBER) && serde_json::from_str::<Value>(&call.replace(NUMBER, "1")).is_ok()
        };
        let has_valid_calls =
            |it: &Self| !it.calls.is_empty() && it.calls.iter().chain(&it.later_calls).all(is_valid);
        let mut new_calls = service.new_build.iter().flat_map(|build| &build.calls);
        if !service.and_partner().all(has_valid_calls) || !new_calls.all(is_valid) {
            return Err(failed(&format!(
                "`calls` needs JSON with `{NUMBER}`, which stands for a unique number"
            )));
        }
        service.program = name.to_owned();
        if service.name.is_empty() {
            service.name = name.to_owned();
        }
        service.name_logs();
        for it in service.and_partner() {
            let calls = it.calls.iter().chain(&it.later_calls).map(|call| it.key_of(&fill(call, 1)));
            let mut keys = calls.chain(it.queries.iter().map(|query| query.key.clone()));
            if !keys.all(|key| it.partition_of(key.as_deref()).is_some()) {
                return Err(failed(&"each call and each query needs one of the keys in `partitions`"));
            }
        }
        Ok(service)
    }

    fn name_logs(&mut self) {
        self.logs = match &self.partitions {
            Some(it) => (0..it.keys.len()).map(|index| format!("{}-{index}", self.name)).collect(),
            None => vec![self.name.clone()],
        };
        self.partner.iter_mut().for_each(|partner| partner.name_logs());
    }

    fn key_of(&self, call: &str) -> Option<String> {
        let field = &self.partitions.as_ref()?.field;
        Some(call.parse::<Value>().ok()?[field].as_str()?.to_owned())
    }

    fn partition_of(&self, key: Option<&str>) -> Option<usize> {
        let Some(partitions) = &self.partitions else { return Some(0) };
        partitions.keys.iter().position(|keys| keys.iter().any(|it| Some(it.as_str()) == key))
    }

    pub(super) fn log_of_key(&self, key: Option<&str>) -> &str {
        &self.logs[self.partition_of(key).expect("the description lists each key")]
    }

    pub(super) fn log_of_call(&self, call: &str) -> &str {
        self.log_of_key(self.key_of(call).as_deref())
    }

    pub(super) fn and_partner(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.partner.as_deref())
    }

    pub(super) fn has_channels(&self) -> bool {
        self.partner.is_some() || self.partitions.is_some()
    }

    /// Returns this service or its partner.
    pub(super) fn draw(&self) -> &Self {
        self.partner.as_deref().filter(|_| fastrand::u8(..3) == 0).unwrap_or(self)
    }

    /// Now and then, returns a call that refers to one of the latest replies.
    pub(super) fn draw_later_call(&self, log: &Log) -> Option<String> {
        if self.later_calls.is_empty() || fastrand::bool() {
            return None;
        }
        let reply: Value = log.replies.values().nth_back(fastrand::usize(..RECENT_REPLIES))?.parse().ok()?;
        Some(fastrand::choice(&self.later_calls)?.replace(NUMBER, &reply["Ok"].as_u64()?.to_string()))
    }

    pub(super) fn draw_call(&self, number: u64) -> String {
        fill(fastrand::choice(&self.calls).expect("it has calls"), number)
    }

    /// Returns a call for the first of the service's logs.
    pub(super) fn draw_first_call(&self, number: u64) -> String {
        let mut calls: Vec<_> = self.calls.iter().map(|call| fill(call, number)).collect();
        calls.retain(|call| self.log_of_call(call) == self.logs[0]);
        fastrand::choice(calls).expect("the first partition has calls")
    }

    /// Now and then, returns the template of a call that only the new build knows.
    pub(super) fn draw_new_template(&self) -> Option<&String> {
        fastrand::choice(&self.new_build.as_ref().filter(|_| fastrand::bool())?.calls)
    }
}

/// Returns an input as `serde_json` prints it, so that it can be recognized in the log.
pub(super) fn fill(template: &str, number: u64) -> String {
    let input: Value = template.replace(NUMBER, &number.to_string()).parse().expect("it is JSON");
    input.to_string()
}

/// Compares a ledger's replies, answers and outputs with a sequential model. `inputs` is its whole log.
pub(super) fn check_ledger(inputs: &BTreeMap<u64, Value>, calls: &Log, outputs: &[Value]) -> Checked {
    let mut balances: BTreeMap<&str, i64> = BTreeMap::new();
    let mut booked = Vec::new();
    let mut answers = calls.answers.iter().peekable();
    for (sequence, input) in inputs {
        while let Some(((seen, query), answer)) = answers.next_if(|((seen, _), _)| *seen < *sequence as i64) {
            let query: Value = query.parse().expect("the ledger's queries are JSON");
            let balance = balances.get(query["account"].as_str().unwrap_or_default()).unwrap_or(&0);
            let right = json!({"balance": balance}).to_string();
            ensure!(*answer == right, WrongReply, "at {seen}, {query} got {answer} instead of {right}");
        }
        // The service `bank` names its commands, and a withdrawal goes to the bank.
        let transfer = input.get("Transfer").or(input.get("Withdraw")).unwrap_or(input);
        let [from, to] = ["from", "to"].map(|field| transfer[field].as_str().unwrap_or("bank"));
        let [amount, fee] = ["amount", "fee"].map(|field| transfer[field].as_i64().unwrap_or_default());
        let is_covered = from == "bank" || *balances.entry(from).or_default() >= amount + fee;
        if is_covered {
            *balances.entry(from).or_default() -= amount + fee;
            *balances.entry(to).or_default() += amount;
            *balances.entry("fees").or_default() += fee;
            booked.push(json!({"from": from, "to": to, "amount": amount}));
        }
        let right = json!({"ok": is_covered}).to_string();
        let reply = calls.replies.get(sequence).unwrap_or(&right);
        ensure!(*reply == right, WrongReply, "call {sequence} got {reply} instead of {right}");
    }
    let wrong = booked.iter().zip(outputs).position(|(transfer, output)| transfer != output);
    ensure!(wrong.is_none(), WrongReply, "output {wrong:?} isn't the transfer that was booked");
    check!(outputs.len() >= booked.len(), Stuck, "{} transfers have {} outputs", booked.len(), outputs.len())
}

/// Compares the states of the shop's services while no message waits. `inputs` is the wallet's whole log.
pub(super) fn check_shop(book: &Value, accounts: &Value, inputs: &BTreeMap<u64, Value>) -> Checked {
    let entries = |map: &Value| map.as_object().cloned().unwrap_or_default();
    let mut reserved = entries(&accounts["reserved"]);
    reserved.values_mut().for_each(|owner_and_cents| *owner_and_cents = owner_and_cents[1].take());
    let deposited: u64 = inputs.values().filter_map(|input| input["Deposit"]["cents"].as_u64()).sum();
    let held: u64 =
        entries(&accounts["cents"]).values().chain(reserved.values()).filter_map(Value::as_u64).sum();
    ensure!(held == deposited, Lost, "the wallet holds {held} of {deposited} cents");
    let (paid, sold) = (accounts["cents"]["shop"].as_u64().unwrap_or(0), &book["sold_cents"]);
    ensure!(*sold == paid, Lost, "the shop has sold for {sold} cents, and has got {paid}");
    ensure!(
        entries(&book["placed"]).is_empty(),
        Lost,
        "the wallet never answers the orders {}",
        book["placed"]
    );
    let (known, reserved) = (&book["reserved"], Value::Object(reserved));
    check!(*known == reserved, Lost, "the shop counts on {known}, and the wallet has reserved {reserved}")
}
