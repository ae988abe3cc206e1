//! FIX 4.4 over TCP: logon, heartbeats, sequence gaps, new orders, and execution reports.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use disruptor_engine::{BoxError, Start, Stream};

use super::{Gate, price};
use crate::message::{Market, Order, Side};
use crate::trading::State;

const SEPARATOR: u8 = 1;
/// A field longer than this ends the session.
const MAX_FIELD_BYTES: u64 = 1_000;
/// The heartbeat interval. The logon response announces it, in seconds.
const HEARTBEAT: Duration = Duration::from_secs(30);
/// How many heartbeats a silent client gets before the session ends.
const MAX_MISSED_HEARTBEATS: u32 = 3;

/// A FIX message, as a map from tag to value. No tag that the exchange reads is ever repeated.
type Fields = BTreeMap<u32, String>;

/// Accepts connections until the process exits.
pub fn serve(listener: &TcpListener, gate: &Gate, stream: &Stream, state: &Arc<Mutex<State>>) {
    for connection in listener.incoming().flatten() {
        let (gate, stream, state) = (gate.clone(), stream.clone(), Arc::clone(state));
        thread::spawn(move || {
            // Ignore the error, because a client may disconnect without logging out.
            let _ = Session::new(connection).and_then(|session| session.run(gate, &stream, &state));
        });
    }
}

struct Session {
    input: BufReader<TcpStream>,
    output: TcpStream,
    /// The next inbound and outbound FIX sequence numbers.
    expected: u64,
    next: u64,
    client: String,
}

impl Session {
    fn new(connection: TcpStream) -> Result<Self, BoxError> {
        connection.set_nodelay(true)?;
        connection.set_read_timeout(Some(HEARTBEAT))?;
        let output = connection.try_clone()?;
        Ok(Self { input: BufReader::new(connection), output, expected: 1, next: 1, client: String::new() })
    }

    fn run(mut self, mut gate: Gate, stream: &Stream, state: &Mutex<State>) -> Result<(), BoxError> {
        while let Some(message) = self.next()? {
            let kind = message.get(&35).map_or("", String::as_str);
            if self.client.is_empty() {
                if kind != "A" {
                    return self.send("5", &[(58, "send a logon first")]);
                }
                self.client = message.get(&49).cloned().unwrap_or_default();
            }
            let number: u64 = message.get(&34).and_then(|text| text.parse().ok()).unwrap_or(0);
            if number > self.expected {
                // There is a sequence gap: ask the client to resend the missing messages, including this one.
                let first = self.expected.to_string();
                self.send("2", &[(7, &first), (16, "0")])?;
                continue;
            }
            if number < self.expected {
                if message.get(&43).is_some_and(|is_repeated| is_repeated == "Y") {
                    continue;
                }
                let problem = format!("the sequence number {number} is too low, expected {}", self.expected);
                return self.send("5", &[(58, &problem)]);
            }
            self.expected += 1;
            match kind {
                "A" => self.send("A", &[(98, "0"), (108, &HEARTBEAT.as_secs().to_string())])?,
                "1" => self.send("0", &[(112, message.get(&112).map_or("", String::as_str))])?,
                "D" => self.take_order(&message, &mut gate, stream)?,
                "H" => self.tell_state(&message, state)?,
                "5" => return self.send("5", &[]),
                "0" | "4" => {}
                _ => {
                    self.send("3", &[(45, &number.to_string()), (58, "the exchange doesn't know this type")])?
                }
            }
        }
        Ok(())
    }

    /// Waits for the next message, and sends heartbeats meanwhile.
    fn next(&mut self) -> Result<Option<Fields>, BoxError> {
        for _ in 0..MAX_MISSED_HEARTBEATS {
            match self.input.fill_buf() {
                Ok(_) => return read(&mut self.input),
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    self.send("0", &[])?;
                }
                Err(error) => return Err(error.into()),
            }
        }
        self.send("5", &[(58, "nothing has come for too long")])?;
        Ok(None)
    }

    /// Publishes an order, and reports the result of the risk check.
    fn take_order(&mut self, message: &Fields, gate: &mut Gate, stream: &Stream) -> Result<(), BoxError> {
        let own_id = message.get(&11).cloned().unwrap_or_default();
        let order = match order(message) {
            Ok(order) => order,
            Err(problem) => return self.report(&own_id, 0, Some(&problem)),
        };
        let (id, receipt) = gate.submit(order)?;
        let mut answers = stream.consumer(Start::At(receipt.wait()?));
        while let Some(event) = answers.next()? {
            match event.decode_payload::<Market>()? {
                Market::Accepted(order) if order.id == id => return self.report(&own_id, id, None),
                Market::Refused(refused, reason) if refused == id => {
                    return self.report(&own_id, id, Some(&reason));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Reports an order's status: resting, partially filled, filled, or ended without a complete fill.
    fn tell_state(&mut self, message: &Fields, state: &Mutex<State>) -> Result<(), BoxError> {
        let id = message.get(&37).map_or("", String::as_str);
        let order = {
            let state = state.lock().map_err(|_| "an agent has panicked")?;
            id.parse().ok().and_then(|id| state.order(id).cloned().map(|order| (state.is_waiting(id), order)))
        };
        let Some((is_waiting, order)) = order else {
            return self
                .send("8", &[(37, id), (150, "I"), (39, "8"), (58, "there is no such order, or no longer")]);
        };
        let word = match (is_waiting, order.filled, order.quantity) {
            (true, 0, _) => "0",
            (true, ..) => "1",
            (false, _, 0) => "2",
            _ => "4",
        };
        let (filled, left) =
            (order.filled.to_string(), if is_waiting { order.quantity } else { 0 }.to_string());
        self.send("8", &[(37, id), (150, "I"), (39, word), (14, &filled), (151, &left)])
    }

    /// Sends an execution report that either accepts the order as new or rejects it with this reason.
    fn report(&mut self, own_id: &str, id: u64, refused: Option<&str>) -> Result<(), BoxError> {
        let id = id.to_string();
        let state = if refused.is_some() { "8" } else { "0" };
        let mut fields = vec![(37, id.as_str()), (11, own_id), (17, &id), (150, state), (39, state)];
        fields.extend(refused.map(|reason| (58, reason)));
        self.send("8", &fields)
    }

    fn send(&mut self, kind: &str, fields: &[(u32, &str)]) -> Result<(), BoxError> {
        let mut body = format!("35={kind}\u{1}49=MARKET\u{1}56={}\u{1}34={}\u{1}", self.client, self.next);
        self.next += 1;
        for (tag, value) in fields {
            write!(body, "{tag}={value}\u{1}")?;
        }
        Ok(self.output.write_all(&frame(&body))?)
    }
}

/// Adds the length before a message, and the checksum after it.
fn frame(body: &str) -> Vec<u8> {
    let mut message = format!("8=FIX.4.4\u{1}9={}\u{1}{body}", body.len()).into_bytes();
    let sum = checksum(&message);
    message.extend(format!("10={sum:03}\u{1}").bytes());
    message
}

fn checksum(bytes: &[u8]) -> u8 {
    bytes.iter().fold(0, |sum, byte| sum.wrapping_add(*byte))
}

/// Reads a message, or returns `None` at the end of the connection.
fn read(input: &mut impl BufRead) -> Result<Option<Fields>, BoxError> {
    let (mut fields, mut sum) = (Fields::new(), 0_u8);
    loop {
        let mut field = Vec::new();
        std::io::Read::take(&mut *input, MAX_FIELD_BYTES).read_until(SEPARATOR, &mut field)?;
        if field.is_empty() && fields.is_empty() {
            return Ok(None);
        }
        if field.pop() != Some(SEPARATOR) {
            return Err(format!("a field has no end within {MAX_FIELD_BYTES} bytes").into());
        }
        let text = String::from_utf8(field)?;
        let (tag, value) =
            text.split_once('=').ok_or_else(|| format!("`{text}` is no field: it needs a `=`"))?;
        let tag: u32 = tag.parse()?;
        if tag == 10 {
            let is_right = value.parse() == Ok(sum);
            return if is_right { Ok(Some(fields)) } else { Err("a message has a wrong checksum".into()) };
        }
        sum = sum.wrapping_add(checksum(text.as_bytes())).wrapping_add(SEPARATOR);
        fields.insert(tag, value.to_owned());
    }
}

/// Reads a new order: account (1), symbol (55), side (54), quantity (38), type (40) and price (44).
fn order(fields: &Fields) -> Result<Order, String> {
    let field = |tag: u32, name: &str| {
        fields.get(&tag).map(String::as_str).ok_or_else(|| format!("the order has no {name} (tag {tag})"))
    };
    let wrong = |name: &str| format!("the {name} must be a whole number");
    Ok(Order {
        id: 0,
        account: field(1, "account")?.parse().map_err(|_| wrong("account"))?,
        symbol: field(55, "symbol")?.parse()?,
        side: match field(54, "side")? {
            "1" => Side::Buy,
            "2" => Side::Sell,
            _ => return Err("the side (tag 54) must be 1 to buy or 2 to sell".to_owned()),
        },
        price: match field(40, "type")? {
            "1" => 0,
            "2" => price(field(44, "price")?)?,
            _ => return Err("the type (tag 40) must be 1 for every price or 2 for a limit".to_owned()),
        },
        filled: 0,
        quantity: field(38, "quantity")?.parse().map_err(|_| wrong("quantity"))?,
        time: std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_read_back_and_damaged_ones_refused() {
        let message =
            frame("35=D\u{1}34=2\u{1}1=7\u{1}55=ACME\u{1}54=1\u{1}38=5\u{1}40=2\u{1}44=101.25\u{1}");
        let fields = read(&mut &message[..]).expect("readable").expect("it is there");
        let order = order(&fields).expect("complete");
        assert_eq!((order.account, order.price, order.quantity), (7, 10_125, 5));
        let mut damaged = message.clone();
        damaged[20] ^= 1;
        assert!(read(&mut &damaged[..]).is_err());
        assert!(read(&mut &message[..30]).is_err());
        assert!(read(&mut &[][..]).expect("the end").is_none());
    }
}
