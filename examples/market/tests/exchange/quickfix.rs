//! A session with QuickFIX, which checks every message against its FIX 4.4 dictionary.
//! `.ci/run feature-tests` builds the client in `tests/quickfix`, and runs this test.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use testkit::{Process, within};

use crate::common::{Json, field, has, serve};

struct Client {
    process: Process,
    /// The lines that no expectation has matched yet. The client's two threads print in any order.
    unmatched: Vec<String>,
}

impl Client {
    fn start(port: u16, store: &Path) -> Self {
        let setting =
            |name| std::env::var_os(name).unwrap_or_else(|| panic!("`.ci/run feature-tests` sets {name}"));
        let mut program = Command::new(setting("QUICKFIX_CLIENT"));
        program.arg(port.to_string()).arg(store).arg(setting("QUICKFIX_DICTIONARY"));
        let process = Process::spawn(program.stdin(Stdio::piped()).stdout(Stdio::piped()));
        Self { process, unmatched: Vec::new() }
    }

    /// Waits for a line that begins with `event` and has these fields.
    fn expect(&mut self, event: &str, fields: &str) -> String {
        loop {
            let is_match =
                |line: &String| line.starts_with(event) && (fields.is_empty() || has(line, fields));
            if let Some(at) = self.unmatched.iter().position(is_match) {
                return self.unmatched.remove(at);
            }
            let line = self.process.line();
            println!("{line}");
            let is_reject = line.starts_with("sent") && (has(&line, "35=3") || has(&line, "35=j"));
            assert!(!is_reject && !line.starts_with("log Invalid"), "QuickFIX refused a message: {line}");
            self.unmatched.push(line);
        }
    }

    fn tell(&mut self, command: &str) {
        writeln!(self.process.stdin.as_mut().expect("piped"), "{command}").expect("the client is running");
        self.expect(&format!("done {command}"), "");
    }

    /// Sends a message, and waits for these responses. Returns the responses.
    fn ask(&mut self, message: &str, responses: &[&str]) -> Vec<String> {
        self.tell(&format!("send {message}"));
        responses.iter().map(|fields| self.expect("received", fields)).collect()
    }

    /// Checks that the client has received no report beyond the expected ones, and forgets all other lines.
    fn settle(&mut self) {
        self.ask("35=H|11=none|55=ACME|54=1", &["150=I|39=8|11=none"]);
        let reports =
            self.unmatched.drain(..).filter(|line| line.starts_with("received") && has(line, "35=8"));
        assert_eq!(reports.collect::<Vec<_>>(), [""; 0]);
    }
}

fn order(id: &str, side: u8, quantity: u64, price: &str) -> String {
    format!("35=D|11={id}|1=7|55=ACME|54={side}|38={quantity}|40=2|44={price}|60=20260105-09:00:00")
}

#[test]
#[ignore = "needs QuickFIX: run `.ci/run feature-tests`"]
fn quickfix_trades_and_recovers_gaps_in_both_directions() {
    within("a session with QuickFIX", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (data, store) = (scratch.path().join("data"), scratch.path().join("client"));
        let (exchange, [port, websocket, _]) = serve(&data);
        let mut client = Client::start(port, &store);
        client.expect("logon", "");

        // Every type of message that the exchange sends must pass the dictionary's checks.
        let change = |kind: &str, id, from: &str, quantity| {
            format!("{}|41={from}", order(id, 2, quantity, "101").replace("35=D", kind))
        };
        let mut reports = Vec::new();
        for (request, responses) in [
            (order("a", 2, 10, "100.5"), &["150=0|11=a"][..]),
            (order("b", 1, 4, "101"), &["150=0|11=b", "150=F|11=b|39=2|31=100.50", "150=F|11=a|39=1|151=6"]),
            (change("35=G", "c", "a", 12), &["150=5|11=c|41=a|151=8"]),
            ("35=H|11=c|55=ACME|54=2".to_owned(), &["150=I|39=1|14=4"]),
            (change("35=F", "d", "c", 12), &["150=4|11=d|41=c"]),
            (change("35=F", "e", "d", 12), &["35=9|102=0"]),
            (change("35=G", "e", "unknown", 12), &["35=9|102=1"]),
            (change("35=G", "e", "d", 12).replace("40=2", "40=3"), &["35=9|102=99"]),
            (order("f", 1, 1_000_000, "1"), &["150=8|103=13"]),
            (order("a", 1, 1, "1"), &["150=8|103=6"]),
            (order("g", 1, 1, "1.001"), &["150=8|103=99"]),
            ("35=D|11=h|55=ACME".to_owned(), &["35=3|371=54"]),
            ("35=V|262=x".to_owned(), &["35=j|380=3"]),
            ("35=1|112=ping".to_owned(), &["35=0|112=ping"]),
        ] {
            reports.extend(client.ask(&request, responses).into_iter().filter(|it| has(it, "35=8")));
        }
        client.settle();

        // The exchange misses three messages during the session.
        client.tell("skip 3");
        client.ask(&order("i", 2, 5, "200"), &["35=2|16=0", "150=0|11=i"]);
        client.expect("sent", "35=D|43=Y|11=i");
        client.settle();

        // An order trades while the client is logged out.
        client.tell("logout");
        client.expect("received", "35=5");
        client.expect("logout", "");
        let buy = r#"{"account": 1, "symbol": "ACME", "side": "buy", "price": 20000, "quantity": 2}"#;
        Json::connect(websocket).ask(buy);
        client.tell("logon");
        client.expect("logon", "");
        client.expect("received", "150=F|11=i|151=3");
        client.settle();

        // The exchange is killed. After its restart, both sides have a gap. The exchange gets a new port, so
        // the client restarts too, from its own message store.
        drop(exchange);
        client.expect("logout", "");
        client.ask(&order("j", 1, 3, "200"), &[]);
        client.tell("rewind 2");
        drop(client);
        let (_exchange, [port, ..]) = serve(&data);
        let mut client = Client::start(port, &store);
        client.expect("sent", "35=D|43=Y|11=j");
        for report in &reports {
            let (number, id, time) = (field(report, 34), field(report, 17), field(report, 52));
            client.expect("received", &format!("43=Y|34={number}|17={id}|122={time}"));
        }
        let again =
            ["43=Y|150=0|11=i", "43=Y|150=F|11=i|151=3", "43=Y|11=none", "43=Y|11=none", "43=Y|11=none"];
        for fields in again.into_iter().chain(["150=0|11=j", "150=F|11=j|39=2", "150=F|11=i|39=2"]) {
            client.expect("received", fields);
        }
        client.settle();
    });
}
