//! The rules of the FIX session layer, with a simulated clock and without sockets.

use market::ingestion::fix::session::{Logon, Now, Position, Session, Step};
use market::ingestion::fix::wire::{Decoder, Garbled, Message, timestamp};

use crate::common::{frame, has};

/// 2026-01-05 at 09:00 UTC.
const START: u64 = 1_767_603_600_000;
const ORDER: &str = "11=a|1=7|55=ACME|54=1|38=5|40=2|44=1.5";

fn decode(bytes: &[u8]) -> Vec<Result<Message, Garbled>> {
    let mut decoder = Decoder::default();
    decoder.push(bytes);
    std::iter::from_fn(|| decoder.decode()).collect()
}

/// Completes the header of a message with the fields that it lacks.
fn message(fields: &str, now: Now) -> Message {
    let header = ["49=ME".to_owned(), "56=MARKET".to_owned(), format!("52={}", timestamp(now.wall))];
    let missing = header.iter().filter(|field| !fields.contains(&format!("|{}", &field[..3])));
    let text = missing.fold(format!("{fields}|"), |text, field| text + field + "|");
    decode(&frame(text.as_bytes())).remove(0).expect("a message")
}

fn at(seconds: u64) -> Now {
    Now { wall: START + seconds * 1_000, steady: seconds * 1_000 }
}

struct Peer(Session, Now);

impl Peer {
    fn open(logon: &str, stored: Option<Position>) -> Self {
        let logon = Logon::parse(&message(logon, at(0)), at(0)).expect("a valid Logon");
        Self(Session::open(logon, stored, 0, at(0)), at(0))
    }

    fn logged_on() -> Self {
        let mut peer = Self::open("35=A|34=1|98=0|108=10", None);
        peer.expect(&["35=A|34=1|49=MARKET|56=ME|52=20260105-09:00:00.000|98=0|108=10"]);
        peer
    }

    /// Checks that the session's pending steps have these fields.
    #[track_caller]
    fn expect(&mut self, expected: &[&str]) {
        let describe = |step| match step {
            Step::Send(record) => String::from_utf8_lossy(&record.encode("ME", None)).replace('\u{1}', "|"),
            Step::Submit(request) => format!("|submit {}|", request.serial.number),
            Step::Resend(numbers) => format!("|resend {numbers:?}|"),
        };
        let steps: Vec<String> = self.0.steps().into_iter().map(describe).collect();
        let is_equal = steps.iter().zip(expected).all(|(step, expected)| has(step, expected));
        assert!(is_equal && steps.len() == expected.len(), "{steps:#?} instead of {expected:?}");
    }

    #[track_caller]
    fn say(&mut self, fields: &str, expected: &[&str]) {
        self.0.receive(&Ok(message(fields, self.1)), self.1);
        self.expect(expected);
    }

    #[track_caller]
    fn tick(&mut self, seconds: u64, expected: &[&str]) {
        self.1 = at(seconds);
        self.0.tick(self.1);
        self.expect(expected);
    }
}

#[test]
fn a_silent_client_gets_heartbeats_then_a_test_request_then_a_logout() {
    let mut peer = Peer::logged_on();
    peer.tick(9, &[]);
    peer.tick(10, &["35=0|34=2"]);
    peer.tick(12, &["35=1|34=3"]);
    peer.say("35=1|34=2|112=ping", &["35=0|112=ping"]);
    peer.tick(24, &["35=1"]);
    peer.tick(35, &["35=0"]);
    peer.tick(36, &["35=5|58=the client didn't respond to a TestRequest"]);
    assert!(peer.0.end().is_some());

    let mut peer = Peer::open("35=A|34=1|98=0|108=0", None);
    peer.expect(&["35=A|108=0"]);
    peer.tick(100_000, &[]);
}

#[test]
fn a_gap_is_requested_once_and_its_messages_are_executed_once() {
    let mut peer = Peer::logged_on();
    let resent = |number| format!("35=D|34={number}|43=Y|122=20260105-08:59:00|{ORDER}");
    peer.say(&format!("35=D|34=4|{ORDER}"), &["35=2|7=2|16=0"]);
    peer.say("35=0|34=5", &[]);
    peer.say(&resent(2), &["submit 2"]);
    peer.say("35=4|34=3|43=Y|123=Y|36=4", &[]);
    peer.say(&resent(4), &["submit 4"]);
    // Messages and gap fills that arrive twice, as with overlapping resends, are ignored.
    peer.say(&resent(2), &[]);
    peer.say("35=4|34=3|43=Y|123=Y|36=4", &[]);
    // The resent messages have a gap too, so the exchange requests another resend. The client ignores that
    // request at first.
    peer.say(&resent(6), &["35=2|7=5|16=0"]);
    peer.1 = at(10);
    peer.say("35=0|34=7", &["35=2|7=5|16=0"]);
    peer.say("35=0|34=4", &["35=5|58=MsgSeqNum too low, expecting 5 but received 4"]);
    peer.say(&resent(5), &[]);
}

#[test]
fn a_resend_request_is_served_even_if_the_exchange_has_a_gap() {
    let mut peer = Peer::logged_on();
    peer.say("35=2|34=2|7=1|16=999999", &["resend 1..=1"]);
    peer.say("35=2|34=3|7=5|16=0", &["35=3|45=3|371=7|373=5"]);
    peer.say("35=2|34=9|7=1|16=0", &["resend 1..=2", "35=2|7=4"]);
    peer.say("35=5|34=10", &["35=5"]);
    assert_eq!(peer.0.position().next_inbound, 4, "the gap is requested again at the next logon");
}

#[test]
fn a_sequence_reset_can_only_raise_the_expected_number() {
    let mut peer = Peer::logged_on();
    peer.say("35=4|34=0|36=10", &[]);
    peer.say("35=4|34=77|36=9", &["35=3|371=36|373=5"]);
    peer.say("35=4|34=10|123=Y|36=10", &["35=3|371=36|373=5"]);
    peer.say("35=1|34=11|112=x", &["35=0"]);
}

#[test]
fn a_logon_continues_or_resets_the_stored_sequence_numbers() {
    let stored = Some(Position { epoch: START, next_inbound: 5, last_outbound: 8, next_output: 3 });
    Peer::open("35=A|34=5|108=10", stored).expect(&["35=A|34=9"]);
    Peer::open("35=A|34=7|108=10", stored).expect(&["35=A|34=9", "35=2|34=10|7=5|16=0"]);
    Peer::open("35=A|34=1|108=10", stored).expect(&["35=5|58=MsgSeqNum too low, expecting 5 but received 1"]);
    let mut peer = Peer::open("35=A|34=1|108=10|141=Y", stored);
    peer.expect(&["35=A|34=1|141=Y"]);
    let reset = Position { epoch: START + 1, next_inbound: 2, last_outbound: 1, next_output: 3 };
    assert_eq!(peer.0.position(), reset, "reports that the client hasn't seen are still due");
    peer.say("35=A|34=2|108=10", &["35=3|34=2"]);
    peer.say("35=A|34=1|108=10|141=Y", &["35=A|34=1|141=Y"]);
}

#[test]
fn an_invalid_logon_is_refused_with_the_field() {
    for (logon, expected) in [
        ("35=0|34=1", "send a logon first"),
        ("35=A|34=1", "tag 108 is missing"),
        ("35=A|34=1|108=-1", "tag 108 must be a whole number"),
        ("35=A|34=1|108=1|56=OTHER", "tag 56 must be MARKET"),
        ("35=A|34=1|108=1|98=1", "tag 98 must be 0"),
        ("35=A|34=2|108=1|141=Y", "tag 34 must be 1"),
        ("35=A|34=1|108=1|52=20260105-10:00:00", "tag 52 is too far from the exchange's UTC time"),
    ] {
        let refusal = Logon::parse(&message(logon, at(0)), at(0)).expect_err(logon);
        assert!(refusal.starts_with(expected), "{logon}: {refusal}");
    }
}

#[test]
fn an_invalid_message_is_rejected_and_uses_up_its_number() {
    let order = |from: &str, to: &str| format!("35=D|34=2|{}", ORDER.replace(from, to));
    for (fields, expected) in [
        (order("|54=1", ""), "35=3|45=2|371=54|372=D|373=1"),
        (order("54=1", "54=Z"), "35=3|371=54|373=5"),
        (order("38=5", "38="), "35=3|371=38|373=4"),
        (order("38=5", "38=5|38=6"), "35=3|371=38|373=13"),
        (order("38=5", "x=5"), "35=3|373=0"),
        (order("38=5", "38=5|52=noon"), "35=3|371=52|373=6"),
        (order("38=5", "38=5|43=Y"), "35=3|371=122|373=1"),
        (order("38=5", "38=5.5"), "35=8|150=8|58=OrderQty (38) must be a whole number"),
        (order("44=1.5", "44=0"), "35=8|150=8|39=8|11=a"),
        (order("54=1", "54=5"), "35=8|150=8|54=5"),
        (order("38=5", "38=5|59=4"), "35=8|150=8"),
        (order("38=5", "38=5.00|354=3|355=a|b"), "submit 2"),
        ("35=F|34=2|11=b|41=a|55=no good|54=1".to_owned(), "35=9|434=1|41=a"),
        ("35=V|34=2".to_owned(), "35=j|45=2|372=V|380=3"),
        ("35=??|34=2".to_owned(), "35=3|373=11"),
    ] {
        let mut peer = Peer::logged_on();
        peer.say(&fields, &[expected]);
        peer.say("35=3|34=3|45=2", &[]);
        peer.say("35=1|34=4|112=x", &["35=0"]);
    }
}

#[test]
fn an_order_with_an_unsupported_instruction_is_rejected() {
    for (tag, name, value) in [
        (18, "ExecInst", "G"),
        (110, "MinQty", "5"),
        (111, "MaxFloor", "1"),
        (126, "ExpireTime", "20990105-09:00:00"),
        (168, "EffectiveTime", "20990105-09:00:00"),
    ] {
        let (order, text) = (format!("{ORDER}|{tag}={value}"), format!("doesn't support {name} ({tag})"));
        for (request, response) in [("35=D", "35=8|150=8"), ("35=G|41=z", "35=9|434=2")] {
            let expected = format!("{response}|39=8|58=the exchange {text}");
            Peer::logged_on().say(&format!("{request}|34=2|{order}"), &[expected.as_str()]);
        }
        // A cancel may repeat the fields of its order.
        Peer::logged_on().say(&format!("35=F|41=z|34=2|{order}"), &["submit 2"]);
    }
}

#[test]
fn a_wrong_identity_or_clock_ends_the_session() {
    for (fields, reason) in
        [("49=YOU", "373=9"), ("52=20260105-08:00:00", "373=10"), ("43=Y|122=20260105-09:00:01", "373=10")]
    {
        Peer::logged_on().say(&format!("35=0|34=2|{fields}"), &[reason, "35=5"]);
    }
    Peer::logged_on().say("35=0", &["35=5|58=tag 34 is missing"]);
}

#[test]
fn decoding_resumes_after_garbled_bytes() {
    let good = frame(b"35=0|34=2|");
    let changed = |from: &str, to: &str| String::from_utf8_lossy(&good).replace(from, to).into_bytes();
    for (bad, expected) in [
        (changed("34=2", "34=3"), Garbled::Checksum),
        (changed("9=10", "9=12"), Garbled::Length),
        (changed("9=10", "9=5"), Garbled::Length),
        (changed("9=10", "9=65537"), Garbled::TooLong),
        (b"GET / HTTP/1.1".to_vec(), Garbled::Start),
    ] {
        let decoded = decode(&[&bad[..], b"\r\n", &good, b"\n"].concat());
        assert_eq!(decoded, [Err(expected), decode(&good).remove(0)]);
    }
}
