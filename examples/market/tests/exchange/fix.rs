//! FIX sessions over TCP with the running program.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::UNIX_EPOCH;

use market::ingestion::fix::wire::timestamp;
use testkit::within;

use crate::common::{Json, field, frame, has, serve};

const LOGON: &str = "35=A|98=0|108=0";

struct Client {
    socket: BufReader<TcpStream>,
    name: &'static str,
    next: u64,
}

impl Client {
    fn connect(port: u16, name: &'static str, next: u64) -> Self {
        Self {
            socket: BufReader::new(TcpStream::connect(("127.0.0.1", port)).expect("connected")),
            name,
            next,
        }
    }

    fn write(&mut self, fields: &str) {
        self.socket.get_mut().write_all(&frame(fields.as_bytes())).expect("sent");
    }

    fn send(&mut self, fields: &str) {
        let now = timestamp(UNIX_EPOCH.elapsed().expect("after 1970").as_millis() as u64);
        self.write(&format!("{fields}|49={}|56=MARKET|34={}|52={now}|", self.name, self.next));
        self.next += 1;
    }

    /// Returns the next message, or an empty string if the connection has closed.
    fn read(&mut self) -> String {
        let mut message = Vec::new();
        while !message.windows(4).any(|part| part == b"\x0110=")
            && self.socket.read_until(1, &mut message).expect("readable") > 0
        {}
        String::from_utf8(message).expect("text").replace('\u{1}', "|")
    }

    /// Checks that the next messages have these fields, and returns the last message.
    #[track_caller]
    fn expect(&mut self, expected: &[&str]) -> String {
        let mut message = String::new();
        for fields in expected {
            message = self.read();
            assert!(has(&message, fields), "{message} instead of {fields}");
        }
        message
    }

    #[track_caller]
    fn ask(&mut self, fields: &str, expected: &[&str]) -> String {
        self.send(fields);
        self.expect(expected)
    }

    fn log_out(mut self) {
        self.ask("35=5", &["35=5"]);
        assert_eq!(self.read(), "");
    }
}

fn order(id: &str, side: u8, quantity: u64, price: &str) -> String {
    format!("35=D|11={id}|1=7|55=ACME|54={side}|38={quantity}|40=2|44={price}")
}

#[test]
fn orders_are_filled_replaced_and_canceled_with_a_report_for_each_change() {
    within("a trading session", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (_exchange, [port, ..]) = serve(scratch.path());
        let [mut seller, mut buyer] = ["../A", "B"].map(|name| {
            let mut client = Client::connect(port, name, 1);
            client.ask(LOGON, &["35=A"]);
            client
        });
        assert!(scratch.path().join("fix/%2E%2E%2FA").exists());
        seller.ask(&order("s1", 2, 2, "10"), &["150=0|39=0|37=0|11=s1|151=2"]);
        seller.ask(&order("s2", 2, 10, "10.03"), &["150=0|37=1"]);
        seller.ask(&order("s2", 2, 10, "10.03"), &["150=8|103=6"]);
        buyer.ask(&order("s1", 1, 3, "9"), &["150=0|37=3"]);
        let replace = |id, from, quantity, price| {
            format!("{}|41={from}", order(id, 1, quantity, price).replace("35=D", "35=G"))
        };
        let fills = ["150=F|39=1|32=2|31=10.00", "150=F|39=2|32=1|31=10.03|14=3|151=0|6=10.010000"];
        buyer.ask(&replace("b2", "s1", 3, "11"), &["150=5|11=b2|41=s1|44=11.00|151=3", fills[0], fills[1]]);
        seller.expect(&["11=s1|150=F|39=2", "11=s2|150=F|39=1|151=9"]);
        buyer.ask(&replace("b3", "b2", 5, "11"), &["35=9|102=0|434=2|39=2"]);
        buyer.ask("35=F|11=b4|41=s2|37=1|55=ACME|54=2", &["35=9|102=1|434=1|37=NONE"]);
        buyer.ask("35=H|11=s2|37=1|55=ACME|54=2", &["150=I|39=8"]);
        buyer.ask("35=H|11=b2|55=ACME|54=1", &["150=I|39=2|14=3"]);
        seller.ask(
            &replace("s3", "s2", 5, "10.03"),
            &["35=9|58=the symbol and the side must be those of the order"],
        );
        seller.ask(&replace("s3", "s2", 1, "10.03").replace("54=1", "54=2"), &["35=9|102=99|39=1"]);
        seller.ask(&replace("s3", "s2", 5, "10.03").replace("54=1", "54=2"), &["150=5|38=5|14=1|151=4"]);
        let immediate = format!("{}|59=3", order("b5", 1, 6, "11"));
        buyer.ask(&immediate, &["150=0", "150=F|32=4", "150=4|39=4|14=4|151=0"]);
        seller.expect(&["11=s3|150=F|39=2|14=5"]);
        buyer.ask("35=D|11=b6|1=7|55=ACME|54=1|38=1|40=1", &["150=0", "150=4"]);
        seller.ask(&order("s4", 2, 1, "12"), &["150=0"]);
        // The response to a request precedes the response to a Logout that follows immediately.
        seller.send("35=F|11=s5|41=s4|55=ACME|54=2");
        seller.ask("35=5", &["150=4|39=4|11=s5|41=s4|151=0", "35=5"]);
    });
}

#[test]
fn a_request_with_poss_resend_is_executed_once_and_then_gets_the_status_of_its_order() {
    within("requests with PossResend", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (_exchange, [port, ..]) = serve(scratch.path());
        let mut client = Client::connect(port, "A", 1);
        client.ask(LOGON, &["35=A"]);
        let new = format!("{}|97=Y", order("a", 2, 5, "10"));
        let replace = format!("{}|41=a|97=Y", order("b", 2, 7, "10").replace("35=D", "35=G"));
        let cancel = "35=F|11=c|41=b|55=ACME|54=2|97=Y";
        for (request, first, again) in [
            (new.as_str(), "150=0|37=0", "150=I|39=0|37=0|11=a|151=5"),
            (&replace, "150=5", "150=I|39=0|37=0|11=b|151=7"),
            (cancel, "150=4", "150=I|39=4|37=0|11=c|151=0"),
        ] {
            client.ask(request, &[first]);
            client.ask(request, &[again]);
        }
        client.ask(&order("a", 2, 5, "10"), &["150=8|103=6"]);
        client.log_out();
    });
}

#[test]
fn a_session_survives_a_kill_and_gets_the_fills_that_it_missed() {
    within("a session across a kill", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (exchange, [port, ..]) = serve(scratch.path());
        let mut client = Client::connect(port, "A", 1);
        client.ask(LOGON, &["35=A"]);
        let accepted = client.ask(&order("a", 2, 5, "10"), &["150=0|34=2"]);
        client.ask("35=1|112=x", &["35=0|34=3"]);
        drop(exchange);

        let (_exchange, [port, websocket, _]) = serve(scratch.path());
        let buy = r#"{"account": 1, "symbol": "ACME", "side": "buy", "price": 1000, "quantity": 2}"#;
        Json::connect(websocket).ask(buy);
        let mut client = Client::connect(port, "A", client.next);
        client.ask(LOGON, &["35=A|34=4", "150=F|34=5|11=a|151=3"]);
        let resent = format!("34=2|43=Y|122={}|17={}", field(&accepted, 52), field(&accepted, 17));
        client.ask("35=2|7=1|16=4", &["35=4|34=1|43=Y|123=Y|36=2", &resent, "35=4|34=3|36=5"]);

        let mut second = Client::connect(port, "A", 1);
        second.send(&format!("{LOGON}|141=Y"));
        assert_eq!(second.read(), "", "the session is in use");
        client.ask("35=1|112=x", &["35=0|34=6"]);
        client.log_out();

        let mut client = Client::connect(port, "A", 1);
        client.ask(&format!("{LOGON}|141=Y"), &["35=A|34=1|141=Y"]);
        client.ask("35=F|11=b|41=a|55=ACME|54=2", &["150=4|34=2"]);
        client.ask("35=2|7=2|16=0", &["150=4|34=2|43=Y"]);
    });
}

fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("created");
    for entry in std::fs::read_dir(from).expect("listed").flatten().filter(|entry| entry.path().is_file()) {
        std::fs::copy(entry.path(), to.join(entry.file_name())).expect("copied");
    }
}

/// The exchange crashes after it has journaled an order, but before the session's store has recorded that
/// order.
#[test]
fn a_resent_order_that_was_already_journaled_is_not_executed_again() {
    within("a resend after a crash", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (store, earlier) = (scratch.path().join("fix/A"), scratch.path().join("earlier"));
        let (exchange, [port, ..]) = serve(scratch.path());
        let mut client = Client::connect(port, "A", 1);
        client.ask(LOGON, &["35=A"]);
        drop(exchange);
        copy_files(&store, &earlier);

        let (exchange, [port, ..]) = serve(scratch.path());
        let mut client = Client::connect(port, "A", 2);
        client.ask(LOGON, &["35=A"]);
        client.ask(&order("a", 2, 5, "10"), &["150=0|37=0"]);
        drop(exchange);
        std::fs::remove_dir_all(&store).expect("removed");
        std::fs::rename(earlier, store).expect("restored");

        let (_exchange, [port, ..]) = serve(scratch.path());
        let mut client = Client::connect(port, "A", 5);
        client.ask(LOGON, &["35=A", "35=2|7=2|16=0", "150=0|11=a|37=0"]);
        let resent = "43=Y|122=20200105-09:00:00";
        client.next = 2;
        client.send("35=4|43=Y|123=Y|36=3");
        client.send(&format!("{}|{resent}", order("a", 2, 5, "10")));
        client.ask(&format!("{}|{resent}", order("b", 2, 5, "10")), &["150=0|11=b|37=1"]);
    });
}

#[test]
fn a_client_that_goes_silent_or_sends_no_logon_is_disconnected_with_the_reason() {
    within("disconnects", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (_exchange, [port, ..]) = serve(scratch.path());
        let mut client = Client::connect(port, "A", 1);
        client.ask(&order("a", 2, 5, "10"), &["35=5|58=send a logon first"]);
        assert_eq!(client.read(), "");
        let mut client = Client::connect(port, "A", 1);
        client.ask("35=A|98=0|108=1", &["35=A"]);
        let messages: Vec<_> =
            std::iter::repeat_with(|| client.read()).take_while(|it| !it.is_empty()).collect();
        let kinds: Vec<_> = messages.iter().map(|it| field(it, 35)).filter(|kind| *kind != "0").collect();
        assert_eq!(kinds, ["1", "5"]);
    });
}

#[test]
fn a_script_without_sending_times_gets_one_response_for_each_request() {
    within("a minimal client", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (_exchange, [port, ..]) = serve(scratch.path());
        let mut client = Client::connect(port, "ME", 1);
        for (request, expected) in [
            ("35=A|34=1", "35=A|108=30"),
            ("35=D|34=2|11=mine|1=7|55=ACME|54=1|38=5|40=2|44=101.25", "39=0"),
            (
                "35=D|34=3|11=mine|1=7|55=ACME|54=1|38=1000000|40=1",
                "39=8|58=the quantity must be from 1 to 10000",
            ),
            ("35=D|34=4|11=mine|1=7|55=ACME|54=2|38=3|40=2|44=101.25", "39=0"),
            ("35=H|34=5|37=0", "39=1|14=3|151=2"),
            ("35=H|34=6|37=2", "39=2|14=3|151=0"),
            ("35=5|34=7", "35=5"),
        ] {
            client.write(&format!("{request}|49=ME|"));
            client.expect(&[expected]);
        }
        assert_eq!(client.read(), "");
        let mut client = Client::connect(port, "ME", 1);
        client.write("35=A|49=ME|34=1|");
        client.write("35=H|49=ME|34=2|37=0|");
        client.socket.get_ref().shutdown(std::net::Shutdown::Write).expect("half closed");
        client.expect(&["35=A|34=1", "150=I|151=2"]);
    });
}
