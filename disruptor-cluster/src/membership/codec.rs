//! The layout of SWIM packets inside [gossip](super::packet::Kind::Gossip).
//!
//! SWIM is the gossip protocol by which nodes find each other and detect failures. The library `foca`
//! implements it. A *record* here is one encoded header or member. A node's *incarnation* is a counter that
//! it raises to refute a report that it has failed.

use bytes::{Buf, BufMut};
use foca::{Header, Member, Message, State};

use super::identity::Identity;
use super::packet::{put_identity, take_identity};
use super::traffic::Refused;

/// Encodes the SWIM library's messages. We define the layout, so that upgrading the library doesn't change
/// it.
pub(super) struct Codec;

pub(super) fn put_member(packet: &mut Vec<u8>, member: &Member<Identity>) {
    put_identity(packet, member.id());
    packet.extend(member.incarnation().to_be_bytes());
    packet.push(match member.state() {
        State::Alive => 1,
        State::Suspect => 2,
        State::Down => 3,
    });
}

pub(super) fn take_member(packet: &mut &[u8]) -> Result<Member<Identity>, Refused> {
    let node = take_identity(packet)?;
    let incarnation = packet.try_get_u16()?;
    let state = match packet.try_get_u8()? {
        1 => State::Alive,
        2 => State::Suspect,
        3 => State::Down,
        _ => return Err(Refused::Malformed),
    };
    Ok(Member::new(node, incarnation, state))
}

/// Appends the header of a gossip packet.
fn put_header(packet: &mut Vec<u8>, header: &Header<Identity>) {
    put_identity(packet, &header.src);
    packet.extend(header.src_incarnation.to_be_bytes());
    put_identity(packet, &header.dst);
    // A node can ping another node through a helper. `third_node` is the one of those three that neither
    // sends nor receives this message.
    let (kind, probe_number, third_node) = match &header.message {
        Message::Ping(probe) => (1, Some(probe), None),
        Message::Ack(probe) => (2, Some(probe), None),
        Message::PingReq { target, probe_number } => (3, Some(probe_number), Some(target)),
        Message::IndirectPing { origin, probe_number } => (4, Some(probe_number), Some(origin)),
        Message::IndirectAck { target, probe_number } => (5, Some(probe_number), Some(target)),
        Message::ForwardedAck { origin, probe_number } => (6, Some(probe_number), Some(origin)),
        Message::Announce => (7, None, None),
        Message::Feed => (8, None, None),
        Message::Gossip => (9, None, None),
        Message::Broadcast => (10, None, None),
        Message::TurnUndead => (11, None, None),
    };
    packet.push(kind);
    if let Some(probe_number) = probe_number {
        packet.push(*probe_number);
    }
    if let Some(node) = third_node {
        put_identity(packet, node);
    }
}

fn take_header(packet: &mut &[u8]) -> Result<Header<Identity>, Refused> {
    let src = take_identity(packet)?;
    let src_incarnation = packet.try_get_u16()?;
    let dst = take_identity(packet)?;
    let message = match packet.try_get_u8()? {
        1 => Message::Ping(packet.try_get_u8()?),
        2 => Message::Ack(packet.try_get_u8()?),
        3 => Message::PingReq { probe_number: packet.try_get_u8()?, target: take_identity(packet)? },
        4 => Message::IndirectPing { probe_number: packet.try_get_u8()?, origin: take_identity(packet)? },
        5 => Message::IndirectAck { probe_number: packet.try_get_u8()?, target: take_identity(packet)? },
        6 => Message::ForwardedAck { probe_number: packet.try_get_u8()?, origin: take_identity(packet)? },
        7 => Message::Announce,
        8 => Message::Feed,
        9 => Message::Gossip,
        10 => Message::Broadcast,
        11 => Message::TurnUndead,
        _ => return Err(Refused::Malformed),
    };
    Ok(Header { src, src_incarnation, dst, message })
}

/// Writes a record if it fits, and otherwise writes nothing and fails.
fn put_if_fits(mut packet: impl BufMut, record: &[u8]) -> Result<(), Refused> {
    if packet.remaining_mut() < record.len() {
        return Err(Refused::Malformed);
    }
    packet.put_slice(record);
    Ok(())
}

/// Decodes one record from the front of `packet` with `read`. The gossip library `foca` always passes a
/// packet as one contiguous buffer, so `chunk` returns all of it.
fn take_with<T>(mut packet: impl Buf, read: fn(&mut &[u8]) -> Result<T, Refused>) -> Result<T, Refused> {
    let mut rest = packet.chunk();
    let record = read(&mut rest)?;
    // `read` has advanced only the slice `rest`. Advance the packet by the same number of bytes.
    let bytes_read = packet.remaining() - rest.len();
    packet.advance(bytes_read);
    Ok(record)
}

impl foca::Codec<Identity> for Codec {
    type Error = Refused;

    fn encode_header(&mut self, header: &Header<Identity>, packet: impl BufMut) -> Result<(), Refused> {
        let mut record = Vec::with_capacity(128);
        put_header(&mut record, header);
        put_if_fits(packet, &record)
    }

    fn decode_header(&mut self, packet: impl Buf) -> Result<Header<Identity>, Refused> {
        take_with(packet, take_header)
    }

    fn encode_member(&mut self, member: &Member<Identity>, packet: impl BufMut) -> Result<(), Refused> {
        let mut record = Vec::with_capacity(64);
        put_member(&mut record, member);
        put_if_fits(packet, &record)
    }

    fn decode_member(&mut self, packet: impl Buf) -> Result<Member<Identity>, Refused> {
        take_with(packet, take_member)
    }
}

#[cfg(test)]
mod tests {
    use foca::Codec as _;

    use super::*;

    fn node(name: &str) -> Identity {
        Identity::new(name, "127.0.0.1:1".parse().unwrap(), 7, 8, false)
    }

    #[test]
    fn every_message_comes_back_whole() {
        let messages = [
            Message::Ping(1),
            Message::Ack(2),
            Message::PingReq { target: node("c"), probe_number: 3 },
            Message::IndirectPing { origin: node("c"), probe_number: 4 },
            Message::IndirectAck { target: node("c"), probe_number: 5 },
            Message::ForwardedAck { origin: node("c"), probe_number: 6 },
            Message::Announce,
            Message::Feed,
            Message::Gossip,
            Message::Broadcast,
            Message::TurnUndead,
        ];
        for message in messages {
            let header = Header { src: node("a"), src_incarnation: 9, dst: node("b"), message };
            let mut packet = Vec::new();
            Codec.encode_header(&header, &mut packet).unwrap();
            let length = packet.len();
            packet.push(99);
            let mut rest = &packet[..];
            assert_eq!(Codec.decode_header(&mut rest).unwrap(), header);
            assert_eq!(rest, [99]);
            for length in 0..length {
                assert_eq!(Codec.decode_header(&packet[..length]), Err(Refused::Malformed), "{header:?}");
            }
        }
    }

    #[test]
    fn a_member_that_does_not_fit_leaves_the_packet_as_it_is() {
        let member = Member::new(node("a"), 1, State::Suspect);
        let mut packet = Vec::new();
        assert_eq!(Codec.encode_member(&member, (&mut packet).limit(20)), Err(Refused::Malformed));
        assert!(packet.is_empty());
        Codec.encode_member(&member, &mut packet).unwrap();
        assert_eq!(Codec.decode_member(&packet[..]).unwrap(), member);
    }
}
