//! The layout of SWIM packets inside [gossip](super::packet::Kind::Gossip).

use bytes::{Buf, BufMut};
use foca::{Header, Member};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::identity::Identity;
use super::packet::{encode, put_identity, take, take_identity};
use super::traffic::Refused;

/// Encodes the SWIM library's messages as postcard. A release of the library that changes its types needs a
/// new wire version, so a test fixes the bytes.
pub(super) struct Codec;

/// An identity has the same record as in a greeting, so that whatever gossip accepts fits into a welcome.
impl Serialize for Identity {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut record = Vec::new();
        put_identity(&mut record, self);
        serializer.serialize_bytes(&record)
    }
}

impl<'de> Deserialize<'de> for Identity {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        take_identity(&mut <&[u8]>::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

/// Writes a record if it fits, and otherwise writes nothing and fails.
fn put_if_fits(mut packet: impl BufMut, record: &[u8]) -> Result<(), Refused> {
    if packet.remaining_mut() < record.len() {
        return Err(Refused::Malformed);
    }
    packet.put_slice(record);
    Ok(())
}

/// `foca` always passes a packet as one contiguous buffer, so `chunk` returns all of it.
fn take_from<T: DeserializeOwned>(mut packet: impl Buf) -> Result<T, Refused> {
    let mut rest = packet.chunk();
    let record = take(&mut rest)?;
    packet.advance(packet.remaining() - rest.len());
    Ok(record)
}

impl foca::Codec<Identity> for Codec {
    type Error = Refused;

    fn encode_header(&mut self, header: &Header<Identity>, packet: impl BufMut) -> Result<(), Refused> {
        put_if_fits(packet, &encode(header))
    }

    fn decode_header(&mut self, packet: impl Buf) -> Result<Header<Identity>, Refused> {
        take_from(packet)
    }

    fn encode_member(&mut self, member: &Member<Identity>, packet: impl BufMut) -> Result<(), Refused> {
        put_if_fits(packet, &encode(member))
    }

    fn decode_member(&mut self, packet: impl Buf) -> Result<Member<Identity>, Refused> {
        take_from(packet)
    }
}

#[cfg(test)]
mod tests {
    use foca::{Codec as _, Message, State};

    use super::*;
    use crate::membership::packet::OVERHEAD_BYTES;

    fn node(name: &str) -> Identity {
        Identity::new(name, "127.0.0.1:1".parse().unwrap(), 7, 8)
    }

    /// The bytes of `node(name)`, for a name of one letter.
    fn node_bytes(name: u8) -> Vec<u8> {
        vec![26, 25, 0, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 8, 127, 0, 0, 1, 0, 1, 1, name]
    }

    fn messages() -> [Message<Identity>; 11] {
        [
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
        ]
    }

    #[test]
    fn headers_and_members_have_the_bytes_of_this_wire_version() {
        let third = |kind, probe| [vec![kind], node_bytes(b'c'), vec![probe]].concat();
        let mut expected = vec![vec![0, 1], vec![1, 2], third(2, 3), third(3, 4), third(4, 5), third(5, 6)];
        expected.extend((6..=10).map(|kind| vec![kind]));
        for (message, bytes) in messages().into_iter().zip(expected) {
            let header = Header { src: node("a"), src_incarnation: 300, dst: node("b"), message };
            assert_eq!(encode(&header), [node_bytes(b'a'), vec![172, 2], node_bytes(b'b'), bytes].concat());
        }
        for (state, byte) in [(State::Alive, 0), (State::Suspect, 1), (State::Down, 2)] {
            let member = Member::new(node("a"), 9, state);
            assert_eq!(encode(&member), [node_bytes(b'a'), vec![9, byte]].concat());
        }
    }

    #[test]
    fn a_member_with_an_unknown_state_or_a_name_that_is_no_text_is_refused() {
        for bytes in [[node_bytes(b'a'), vec![9, 3]], [node_bytes(0xff), vec![9, 0]]] {
            assert_eq!(Codec.decode_member(&bytes.concat()[..]), Err(Refused::Malformed));
        }
    }

    #[test]
    fn the_longest_header_fits_into_the_smallest_packet() {
        let node = Identity::new(&"n".repeat(100), "[::1]:65535".parse().unwrap(), u64::MAX, u64::MAX);
        let node = Identity { left: true, ..node };
        let message = Message::PingReq { target: node.clone(), probe_number: u8::MAX };
        let header = Header { src: node.clone(), src_incarnation: u16::MAX, dst: node, message };
        assert!(OVERHEAD_BYTES + encode(&header).len() <= 548);
    }

    #[test]
    fn every_message_comes_back_whole() {
        for message in messages() {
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
