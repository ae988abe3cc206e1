//! Runs the ledger as users do, and calls it with the typed client.

use std::path::Path;
use std::process::Command;

use disruptor_client::api::ServicePhase;
use disruptor_client::{Client, Code, Service};
use serde::Deserialize;
use serde_json::{Value, json};
use testkit::Process;

/// The program is killed when this is dropped.
struct Ledger {
    _process: Process,
    service: Service,
}

impl Ledger {
    fn start(data: &Path) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ledger"));
        let (_process, address) = Process::serve(command.args(["--bind", "127.0.0.1:0", "--data"]).arg(data));
        Self { _process, service: Client::new(address.to_string()).expect("a client").service("ledger") }
    }

    fn pay(&self, from: &str, to: &str, amount: u64) -> Value {
        self.service.call(&json!({"from": from, "to": to, "amount": amount})).expect("a reply").reply
    }

    fn balance(&self, account: &str) -> i128 {
        #[derive(Deserialize)]
        struct Balance {
            balance: i128,
        }
        self.service.query::<Balance>(&json!({"account": account})).expect("a reply").reply.balance
    }
}

#[test]
fn transfers_follow_the_rules_and_survive_a_kill() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (ledger, ok, refused) = (Ledger::start(scratch.path()), json!({"ok": true}), json!({"ok": false}));
    assert_eq!((ledger.pay("anna", "ben", 5), ledger.balance("ben")), (refused.clone(), 0));
    for (from, to, amount, expected) in [
        ("bank", "anna", 7, &ok),
        ("anna", "ben", 5, &ok),
        ("anna", "ben", 3, &refused),
        ("anna", "anna", 2, &ok),
        ("anna", "anna", 3, &refused),
        ("nobody", "ben", 0, &ok),
        ("bank", "rich", u64::MAX, &ok),
        ("bank", "rich", u64::MAX, &ok),
    ] {
        assert_eq!(&ledger.pay(from, to, amount), expected, "{amount} from {from} to {to}");
    }
    assert!(ledger.service.snapshot().expect("a snapshot").snapshot.is_some());
    let transfer = json!({"from": "anna", "to": "ben", "amount": 2});
    let first = ledger.service.request().id("rent").call::<Value>(&transfer).expect("a reply");
    drop(ledger);

    let ledger = Ledger::start(scratch.path());
    assert_eq!(ledger.service.request().id("rent").call(&transfer).expect("a reply"), first);
    let rich = 2 * i128::from(u64::MAX);
    assert_eq!(["anna", "ben", "rich", "bank"].map(|it| ledger.balance(it)), [0, 7, rich, -7 - rich]);
    let outputs = || ledger.service.outputs().read().events::<Value>().count();
    testkit::until("the outputs", || outputs() >= 7);
    assert_eq!(outputs(), 7);

    let replay = |more: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ledger"));
        let output = command.args(["replay", "--data"]).arg(scratch.path()).args(more).output().expect("run");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("UTF-8")
    };
    replay(&[]);
    let state = replay(&["--state-at", &first.sequence.to_string()]);
    assert!(state.contains(r#""anna":0"#) && state.contains(r#""ben":7"#), "{state}");
}

#[test]
fn invalid_input_gets_a_reply_that_says_so() {
    let scratch = tempfile::tempdir().expect("a directory");
    let ledger = Ledger::start(scratch.path());
    let with_amount =
        |amount: &str| format!(r#"{{"from": "bank", "to": "ben", "amount": {amount}}}"#).into_bytes();
    let amounts = ["-5", "1.5", "1e30", "18446744073709551616", "\"5\"", "null", "5, \"currency\": \"EUR\""];
    let others = [&b"{}"[..], b"{", b"from=bank&to=ben&amount=5", b"\x80\x81 \xff"].map(<[u8]>::to_vec);
    for body in amounts.map(with_amount).into_iter().chain(others) {
        let reply =
            ledger.service.request().call_bytes::<Value>("application/json", &body).expect("a reply").reply;
        let error = reply["error"].as_str().unwrap_or_default();
        assert!(reply["ok"] == false && error.starts_with("invalid transfer"), "{body:?}: {reply}");
    }
    let error = ledger.service.query::<Value>(&json!({"acount": "ben"})).expect_err("a misspelt field");
    assert_eq!(error.code(), Some(Code::InvalidInput));
    assert_eq!(
        (ledger.balance("ben"), ledger.service.status().expect("a status").phase),
        (0, ServicePhase::Live)
    );
}
