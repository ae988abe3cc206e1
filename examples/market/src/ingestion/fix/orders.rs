//! Converts FIX application messages to requests, and reports to FIX messages.

use disruptor_engine::Sequence;

use super::wire::{Fields, Message, Reason, Rejection};
use crate::ingestion::price;
use crate::message::client::{Action, Execution, Report, Request, Ticket};
use crate::message::{Order, Refusal, Side};

const MAX_CLIENT_ID_BYTES: usize = 64;
/// What FIX puts in a required id field when there is no id.
const NO_ID: &str = "NONE";
/// What FIX puts in the Symbol field when there is no symbol.
const NO_SYMBOL: &str = "[N/A]";

/// Fields that affect the time, price or size at which an order trades or is displayed. Ignoring such a field
/// would execute the order against the client's instructions.
const UNSUPPORTED_INSTRUCTIONS: [(u32, &str); 16] = [
    (18, "ExecInst"),
    (99, "StopPx"),
    (110, "MinQty"),
    (111, "MaxFloor"),
    (126, "ExpireTime"),
    (152, "CashOrderQty"),
    (168, "EffectiveTime"),
    (210, "MaxShow"),
    (211, "PegOffsetValue"),
    (336, "TradingSessionID"),
    (388, "DiscretionInst"),
    (389, "DiscretionOffsetValue"),
    (432, "ExpireDate"),
    (516, "OrderPercent"),
    (847, "TargetStrategy"),
    (849, "ParticipationRate"),
];

/// The result of parsing an application message.
pub(super) enum Parsed {
    Request(Box<Request>),
    /// The exchange doesn't support the message or one of its values, and sends this MsgType and body.
    Response(char, Fields),
}

/// Fills in a request from the content of a message. The request must already have the session's fields.
pub(super) fn parse(message: &Message, request: Request) -> Result<Parsed, Rejection> {
    let kind = message.required(35)?;
    let action = match kind.as_bytes() {
        b"D" if message.optional(59)? == Some("3") => Action::Immediate,
        b"D" => Action::New,
        b"F" => Action::Cancel,
        b"G" => Action::Replace,
        b"H" => Action::Status,
        // These patterns cover the message types of FIX 4.4, and the private types that begin with U.
        [b'6'..=b'9' | b'B'..=b'H' | b'J'..=b'N' | b'P'..=b'Z' | b'a'..=b'z']
        | [b'A', b'A'..=b'Z']
        | [b'B', b'A'..=b'H']
        | [b'U', ..] => {
            let body = Fields::default().with(45, request.serial.number).with(372, kind).with(380, 3);
            return Ok(Parsed::Response('j', body.with(58, "the exchange accepts only D, F, G and H")));
        }
        _ => return Err(Reason::InvalidMsgType.at(35, "is not a message type of FIX 4.4")),
    };
    let id = |tag| match message.optional(tag)? {
        None if request.may_reuse_id || action == Action::Status => Ok(NO_ID.to_owned()),
        Some(id) if id.len() > MAX_CLIENT_ID_BYTES || !id.is_ascii() => Err(Reason::IncorrectValue
            .at(tag, format!("must have at most {MAX_CLIENT_ID_BYTES} ASCII characters"))),
        _ => message.required(tag).map(str::to_owned),
    };
    let client_id = id(11)?;
    let original_id = matches!(action, Action::Cancel | Action::Replace).then(|| id(41)).transpose()?;
    let order_id = message.optional(37)?.and_then(|id| id.parse().ok());
    let mut request = Box::new(Request { client_id, original_id, order_id, action, ..request });
    if action == Action::Status {
        request.order.symbol = message.get(55).and_then(|symbol| symbol.parse().ok()).unwrap_or_default();
        request.order.side = if message.get(54) == Some("2") { Side::Sell } else { Side::Buy };
        return Ok(Parsed::Request(request));
    }
    let (symbol, side) = (message.required(55)?, message.required(54)?);
    if !matches!(side.as_bytes(), [b'1'..=b'9' | b'A'..=b'G']) {
        return Err(Reason::IncorrectValue.at(54, "is not a side of FIX 4.4"));
    }
    for tag in [1, 38, 40, 44, 59] {
        message.optional(tag)?;
    }
    match order(message, action) {
        Ok(order) => Ok(Parsed::Request(Box::new(Request { order, ..*request }))),
        Err(problem) => {
            let body = Fields::default().with(37, NO_ID).with(11, &request.client_id);
            let (kind, body) = if let Some(original_id) = &request.original_id {
                ('9', body.with(41, original_id).with(434, response_to(action)).with(102, 99))
            } else {
                let body = body.with(17, format!("R{}-{}", request.serial.epoch, request.serial.number));
                let body = body.with(55, symbol).with(54, side).with(14, 0).with(151, 0).with(6, 0);
                ('8', body.with(103, 99).with(150, '8'))
            };
            Ok(Parsed::Response(kind, body.with(39, '8').with(58, problem)))
        }
    }
}

/// Reads the order fields that this action needs.
fn order(message: &Message, action: Action) -> Result<Order, String> {
    let field = |tag: u32, name: &str| message.get(tag).ok_or_else(|| format!("{name} ({tag}) is missing"));
    let side = match field(54, "Side")? {
        "1" => Side::Buy,
        "2" => Side::Sell,
        _ => return Err("Side (54) must be 1 to buy or 2 to sell".to_owned()),
    };
    let mut order = Order { symbol: field(55, "Symbol")?.parse()?, side, ..Order::default() };
    if action == Action::Cancel {
        return Ok(order);
    }
    if let Some((tag, name)) = UNSUPPORTED_INSTRUCTIONS.iter().find(|(tag, _)| message.get(*tag).is_some()) {
        return Err(format!("the exchange doesn't support {name} ({tag})"));
    }
    if action != Action::Replace {
        order.account = field(1, "Account")?.parse().map_err(|_| "Account (1) must be a whole number")?;
    }
    // A quantity is a decimal number in FIX, and some engines write 5 as 5.00.
    let quantity = field(38, "OrderQty")?;
    let (whole, fraction) = quantity.split_once('.').unwrap_or((quantity, ""));
    let whole = whole.parse().ok().filter(|_| fraction.bytes().all(|digit| digit == b'0'));
    order.quantity = whole.ok_or("OrderQty (38) must be a whole number")?;
    order.price = match field(40, "OrdType")? {
        "1" => 0,
        // Reject a limit order with a price of 0, because the exchange would treat it as a market order.
        "2" => {
            Some(price(field(44, "Price")?)?).filter(|price| *price > 0).ok_or(Refusal::Price.to_string())?
        }
        _ => return Err("OrdType (40) must be 1 for a market order or 2 for a limit order".to_owned()),
    };
    if action != Action::Immediate && !matches!(message.get(59), None | Some("0" | "1")) {
        return Err("TimeInForce (59) must be 0 or 1, or 3 in a new order".to_owned());
    }
    Ok(order)
}

/// Returns the CxlRejResponseTo of an OrderCancelReject.
fn response_to(action: Action) -> char {
    if action == Action::Cancel { '1' } else { '2' }
}

/// Returns the MsgType and the body of a report. The report's sequence among the outputs is its ExecID.
pub(super) fn encode(report: &Report, output: Sequence) -> (char, Fields) {
    let Report { event, ticket, original_id } = report;
    let Ticket { order, value, .. } = ticket;
    let refusal = if let Execution::Refused(_, refusal) = event { Some(*refusal) } else { None };
    let is_unknown = refusal == Some(Refusal::Unknown);
    let status = match event {
        _ if is_unknown => '8',
        Execution::Refused(Action::New | Action::Immediate, _) => '8',
        _ if ticket.is_canceled => '4',
        _ if order.quantity == 0 => '2',
        _ if order.filled > 0 => '1',
        _ => '0',
    };
    let id = if is_unknown { NO_ID.to_owned() } else { order.id.to_string() };
    let body = Fields::default().with(37, id).with(11, &ticket.client_id).with_some(41, original_id.as_ref());
    let (kind, body) = match *event {
        Execution::New => ('0', body),
        Execution::Fill { price, quantity } => ('F', body.with(32, quantity).with(31, decimal(price))),
        Execution::Canceled => ('4', body),
        Execution::Replaced => ('5', body),
        Execution::Status => ('I', body),
        Execution::Refused(Action::Status, _) => ('I', body.with(103, 5)),
        Execution::Refused(Action::New | Action::Immediate, refusal) => {
            let reason = match refusal {
                Refusal::Exposure => 3,
                Refusal::Duplicate => 6,
                Refusal::Quantity => 13,
                _ => 99,
            };
            ('8', body.with(103, reason))
        }
        Execution::Refused(action @ (Action::Cancel | Action::Replace), refusal) => {
            let reason = match refusal {
                Refusal::TooLate => 0,
                Refusal::Unknown => 1,
                Refusal::Duplicate => 6,
                _ => 99,
            };
            return (
                '9',
                body.with(434, response_to(action)).with(102, reason).with(39, status).with(58, refusal),
            );
        }
    };
    let symbol = Some(order.symbol.as_str()).filter(|symbol| !symbol.is_empty());
    let average_millionths = value * 10_000 / u128::from(order.filled.max(1));
    let body = body
        // FIX reserves the ExecID 0 for status reports.
        .with(17, if kind == 'I' { 0 } else { output + 1 })
        .with_some(1, (!is_unknown).then_some(order.account))
        .with(55, symbol.unwrap_or(NO_SYMBOL))
        .with(54, if order.side == Side::Buy { '1' } else { '2' })
        .with_some(38, (!is_unknown).then_some(order.quantity + order.filled))
        .with_some(40, (!is_unknown).then_some(if order.price == 0 { '1' } else { '2' }))
        .with_some(44, (order.price > 0).then(|| decimal(order.price)))
        .with(6, format!("{}.{:06}", average_millionths / 1_000_000, average_millionths % 1_000_000))
        .with(150, kind)
        .with(39, status)
        .with_some(58, refusal)
        .with(14, order.filled)
        .with(151, if matches!(status, '0' | '1') { order.quantity } else { 0 });
    ('8', body)
}

fn decimal(hundredths: u64) -> String {
    format!("{}.{:02}", hundredths / 100, hundredths % 100)
}
