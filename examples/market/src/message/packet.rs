//! The input and the reply of the order path.
//!
//! Each call carries a packet, which is the concatenation of the commands that were ready at the gate.
//! Packing spreads the service's per-call overhead over those commands. New orders, cancels and moves have a
//! fixed layout that begins with a letter. All other commands use postcard, and begin with their variant's
//! number.

use disruptor_journal::{BoxError, Decode, Encode, Encoder};
use smallvec::SmallVec;

use super::{Command, Order, Reply, Side, Symbol};

const BUY: u8 = b'B';
const SELL: u8 = b'S';
const CANCEL: u8 = b'C';
const MOVE: u8 = b'M';

/// Appends a command to a packet. A new order's `id` and `filled` are left out, because the exchange sets
/// them.
#[inline]
pub fn marshal(command: &Command, packet: &mut Vec<u8>) {
    match *command {
        Command::New(Order { account, symbol, side, price, quantity, time, .. }) => {
            let letter = if side == Side::Buy { BUY } else { SELL };
            put(packet, letter, account, [u64::from_le_bytes(symbol.0), price, quantity, time]);
        }
        Command::Cancel { id, account } => put(packet, CANCEL, account, [id]),
        Command::Move { id, account, price } => put(packet, MOVE, account, [id, price]),
        _ => postcard::to_extend(command, packet).expect("every command can be encoded"),
    }
}

#[inline]
fn put<const N: usize>(packet: &mut Vec<u8>, letter: u8, account: u32, numbers: [u64; N]) {
    packet.push(letter);
    packet.extend_from_slice(&account.to_le_bytes());
    packet.extend_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
}

/// Decodes the commands of a packet. Remaining bytes that can't be decoded become a [`Command::Malformed`].
/// Returning an error instead would stop the service, and also every later replay.
pub fn unmarshal(mut packet: &[u8], commands: &mut Vec<Command>) {
    while !packet.is_empty() {
        if take_command(&mut packet, commands).is_none() {
            return commands.push(Command::Malformed);
        }
    }
}

#[inline]
fn take_command(bytes: &mut &[u8], commands: &mut Vec<Command>) -> Option<()> {
    let letter = bytes[0];
    if !matches!(letter, BUY | SELL | CANCEL | MOVE) {
        let (command, rest) = postcard::take_from_bytes(bytes).ok()?;
        commands.push(command);
        *bytes = rest;
        return Some(());
    }
    *bytes = &bytes[1..];
    let account = u32::from_le_bytes(take(bytes)?);
    let mut number = || take(bytes).map(u64::from_le_bytes);
    match letter {
        MOVE => commands.push(Command::Move { account, id: number()?, price: number()? }),
        CANCEL => commands.push(Command::Cancel { account, id: number()? }),
        _ => {
            let symbol = Some(Symbol(number()?.to_le_bytes())).filter(|symbol| symbol.0.is_ascii())?;
            let side = if letter == BUY { Side::Buy } else { Side::Sell };
            let (price, quantity, time) = (number()?, number()?, number()?);
            commands.push(Command::New(Order {
                id: 0,
                account,
                symbol,
                side,
                price,
                quantity,
                time,
                filled: 0,
            }));
        }
    }
    Some(())
}

#[inline]
fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

/// The replies to the commands of a packet, in the order of the commands. A single reply needs no
/// allocation.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Replies(pub SmallVec<Reply, 1>);

/// A derived implementation would copy the replies one by one, and would free a slot's buffer when the
/// service resets the slot.
impl Clone for Replies {
    #[inline]
    fn clone(&self) -> Self {
        Self(SmallVec::from(&self.0[..]))
    }

    #[inline]
    fn clone_from(&mut self, source: &Self) {
        self.0.clear();
        self.0.extend_from_slice_copy(&source.0);
    }
}

/// Replies also have a fixed layout, for speed. The service encodes every reply to compute a hash, which
/// replays are checked against.
impl Encode for Replies {
    #[inline]
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        for Reply { id, filled, resting, refusal } in &self.0 {
            for number in [id, filled, resting] {
                into.put(&number.to_le_bytes());
            }
            into.put(&[refusal.map_or(u8::MAX, |refusal| refusal as u8)]);
        }
        Ok(())
    }
}

impl Decode for Replies {
    fn decode(&mut self, mut bytes: &[u8]) -> Result<(), BoxError> {
        self.0.clear();
        while !bytes.is_empty() {
            let mut number = || take(&mut bytes).map(u64::from_le_bytes).ok_or("a reply is incomplete");
            let (id, filled, resting) = (number()?, number()?, number()?);
            let refusal = match take(&mut bytes).ok_or("a reply is incomplete")? {
                [u8::MAX] => None,
                variant => Some(postcard::from_bytes(&variant)?),
            };
            self.0.push(Reply { id, filled, resting, refusal });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use disruptor_journal::EncodeBuffer;

    use super::*;
    use crate::message::Refusal;

    #[test]
    fn packets_and_replies_are_read_back_and_an_incomplete_command_is_malformed() {
        let mut commands = vec![
            Command::Cancel { id: u64::MAX, account: 2 },
            Command::New(Order { side: Side::Sell, price: 5, quantity: 6, time: 7, ..Order::default() }),
            Command::Resume,
            Command::Move { id: 3, account: 4, price: 5 },
        ];
        let mut packet = Vec::new();
        commands.iter().for_each(|command| marshal(command, &mut packet));
        let read = |packet: &[u8]| {
            let mut commands = Vec::new();
            unmarshal(packet, &mut commands);
            commands
        };
        assert_eq!(read(&packet), commands);
        commands[3] = Command::Malformed;
        assert_eq!(read(&packet[..packet.len() - 1]), commands);

        let refused = Reply { id: 1, filled: 2, resting: 3, refusal: Some(Refusal::TooLate) };
        let (replies, mut decoded) = (Replies(vec![refused, Reply::default()].into()), Replies::default());
        decoded.decode(EncodeBuffer::new().encode(&replies).expect("encoded")).expect("decoded");
        assert_eq!(decoded, replies);
    }
}
