//! Calls the ledger with a client that forked processes have inherited. It is the only test of its program, so
//! that no other test's thread holds a lock at the fork.
#![cfg(unix)]

use std::process::Command;
use std::time::Duration;

use disruptor_client::{Client, Code, ConnectionPhase, Error};
use serde_json::{Value, json};
use testkit::{LONG, Process};

/// Runs `work` in a fork, and returns whether it has returned true.
fn in_fork(work: impl FnOnce() -> bool) -> bool {
    // SAFETY: the child uses only the client and the allocator, which the C library keeps usable across a fork.
    match unsafe { libc::fork() } {
        0 => {
            let status = i32::from(!work());
            // SAFETY: this ends the child without running the parent's destructors.
            unsafe { libc::_exit(status) }
        }
        child => {
            let mut status = -1;
            // SAFETY: `status` is valid for the call.
            assert_eq!(unsafe { libc::waitpid(child, &raw mut status, 0) }, child);
            status == 0
        }
    }
}

#[test]
fn each_fork_is_a_new_client_and_leaves_its_parent_alone() {
    let scratch = tempfile::tempdir().expect("a directory");
    let mut command = Command::new(env!("CARGO_BIN_EXE_ledger"));
    let (_process, address) =
        Process::serve(command.args(["--bind", "127.0.0.1:0", "--data"]).arg(scratch.path()));
    let ledger =
        Client::builder(address.to_string()).retry_for(LONG).build().expect("a URL").service("ledger");
    // The server couldn't tell these calls apart if they had the same number or key.
    let (payment, ben) = (json!({"from": "bank", "to": "ben", "amount": 1}), json!({"account": "ben"}));
    let pay_twice = || {
        ledger.call::<Value>(&payment)?;
        ledger.request().timeout(Duration::from_secs(60)).call::<Value>(&payment)
    };
    let session = ledger.session();
    session.query("").send::<Value>(&ben).expect("JSON").wait().expect("an answer");
    pay_twice().expect("two replies");
    let mut waiting = Some(ledger.request().after(i64::MAX).send_query::<Value>(&ben).expect("JSON"));
    for _ in 0..3 {
        assert!(in_fork(|| {
            let inherited = [waiting.take().map(|query| query.wait()), Some(session.call(&payment))];
            let are_refused = inherited.iter().all(|it| matches!(it, Some(Err(Error::Settings { .. }))));
            are_refused && pay_twice().is_ok()
        }));
    }
    pay_twice().expect("two replies");
    assert_eq!(ledger.query::<Value>(&ben).expect("an answer").reply["balance"], 10);
    assert!(waiting.expect("only the forks have taken it").cancel());
    session.close();
    assert_eq!(session.call::<Value>(&payment).expect_err("it has left").code(), Some(Code::SessionClosed));
    testkit::until("its state says so", || session.state().phase == ConnectionPhase::Closed);
}
