//! What must hold for any bytes from a FIX client. `tests/fuzz/targets/fix.rs` also uses this file.

use market::ingestion::fix::session::{Logon, Now, Session, Step};
use market::ingestion::fix::wire::{Decoder, Garbled, Message};
use market::matching::{Matching, Venue};
use market::message::{Command, Market};
use market::risk;

const NOW: Now = Now { wall: 1_767_603_600_000, steady: 0 };

fn decode<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Vec<Result<Message, Garbled>> {
    let (mut decoder, mut decoded) = (Decoder::default(), Vec::new());
    for piece in pieces {
        decoder.push(piece);
        decoded.extend(std::iter::from_fn(|| decoder.decode()));
    }
    decoded
}

/// Turns a line into a message with a correct length and checksum, which random bytes never have. The line's
/// own fields take precedence over the usual header.
fn complete(line: &[u8], number: u64) -> Vec<u8> {
    let mut fields = [b"|", line, b"|"].concat();
    for field in ["|49=ME|", "|56=MARKET|", "|52=20260105-09:00:00|", &format!("|34={number}|")] {
        if !fields.windows(4).any(|part| part == &field.as_bytes()[..4]) {
            fields.extend(&field.as_bytes()[1..]);
        }
    }
    let mut message = [format!("8=FIX.4.4|9={}", fields.len() - 1).into_bytes(), fields].concat();
    message.iter_mut().filter(|byte| **byte == b'|').for_each(|byte| *byte = 1);
    let sum = message.iter().fold(0_u8, |sum, byte| sum.wrapping_add(*byte));
    [message, format!("10={sum:03}\u{1}").into_bytes()].concat()
}

#[derive(Default)]
struct Outputs(Vec<Market>);

impl Venue for Outputs {
    fn time(&self) -> u64 {
        NOW.wall
    }

    fn emit(&mut self, output: &Market) {
        self.0.push(output.clone());
    }

    fn set_timer(&mut self, _: u64, _: u64) {}
}

/// Uses the input twice: first as the raw bytes of a connection, and then as the messages of a session, one
/// per line. Returns the resulting state.
pub(crate) fn check(input: &[u8]) -> Matching {
    assert_eq!(decode([input]), decode(input.chunks(1 + input.len() % 7)), "packet sizes must not matter");

    let logon = decode([&complete(b"35=A|108=1", 1)[..]]).remove(0).expect("a message");
    let mut session = Session::open(Logon::parse(&logon, NOW).expect("a Logon"), None, 0, NOW);
    let (mut matching, mut outputs, mut passed, mut sent) = (Matching::default(), Outputs::default(), 0, 0);
    for (steady, line) in (0..).step_by(300).zip(input.split(|byte| *byte == b'\n')) {
        let (now, before) = (Now { steady, ..NOW }, session.position());
        for received in decode([&complete(line, before.next_inbound)[..]]) {
            _ = received.as_ref().map(|message| Logon::parse(message, now));
            session.receive(&received, now);
        }
        session.tick(now);
        let after = session.position();
        assert!(after.next_inbound >= before.next_inbound || after.epoch > before.epoch);
        while let steps = session.steps()
            && !steps.is_empty()
        {
            for step in steps {
                match step {
                    Step::Submit(request) => {
                        let command = Command::Client(request);
                        let known = outputs.0.len();
                        matching.execute(&command, risk::check(&command).err(), &mut outputs);
                        assert!(outputs.0.len() > known, "{command:?} got no report");
                    }
                    Step::Resend(numbers) => assert!(*numbers.start() >= 1 && *numbers.end() <= sent),
                    Step::Send(record) => {
                        let is_reset = record.kind == 'A' && record.position.last_outbound == 1;
                        sent = if is_reset { 1 } else { sent + 1 };
                        let decoded = decode([&record.encode("ME", None)[..]]);
                        let [Ok(message)] = &decoded[..] else { panic!("{record:?} is {decoded:?}") };
                        // Ignore fields that are too long, which happens when an error text quotes a value of
                        // the maximum length.
                        let defect = message.defect.as_ref().filter(|it| !it.text.contains("is longer"));
                        assert_eq!((message.number(34), defect), (Ok(sent), None), "{record:?}");
                    }
                }
            }
            for output in &outputs.0[passed..] {
                let report = if let Market::Report(report) = output { Some(&**report) } else { None };
                session.pass(passed as i64, report, now);
                passed += 1;
            }
        }
    }

    // An account's exposure is its position plus its resting orders.
    let mut rest = matching.exposures.0.sorted();
    let positions =
        matching.accounts.positions.sorted().into_iter().map(|((_, account), own)| (account, own));
    let resting = matching.books.orders().map(|order| (order.account, risk::signed(order, order.quantity)));
    positions.chain(resting).for_each(|(account, quantity)| *rest.entry(account).or_default() -= quantity);
    assert!(rest.values().all(|rest| *rest == 0), "{rest:?}");
    matching
}
