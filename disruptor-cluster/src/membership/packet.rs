//! The layout of packets.
//!
//! | bytes | content |
//! |---|---|
//! | 1 | format |
//! | 1 | kind |
//! | 8 | session of the receiver, 0 in a [`Kind::Hello`] |
//! | 8 | session of the sender |
//! | 8 | number of the packet, counted by the sender |
//! | … | content, by kind |
//!
//! SWIM's messages, lists, and requests for lists are encoded as postcard. Elsewhere, numbers are big-endian,
//! and records and strings have a one-byte length prefix. A reader skips unknown bytes at the end of a
//! record, so later releases can add fields without a new format.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use bytes::{Buf, BufMut};
use serde::{Deserialize, Serialize};

use super::identity::Identity;
use super::seal::SEAL_BYTES;
use super::traffic::Refused;

/// The format of greetings. It never changes, so nodes of any two releases can tell each other their
/// wire version, which is the format of all other packets.
pub(super) const GREETING_FORMAT: u8 = 0;

const HEAD_BYTES: usize = 26;

/// The bytes that a datagram adds to its gossip payload. The last 8 are the sender's change number.
pub(super) const OVERHEAD_BYTES: usize = SEAL_BYTES + HEAD_BYTES + 8;

/// What a packet is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::TryFrom)]
#[try_from(repr)]
#[repr(u8)]
pub(super) enum Kind {
    /// Asks which node is at an address. It changes nothing at the receiver, so replaying it is harmless.
    Hello = 1,
    /// Answers a hello.
    Welcome = 2,
    /// A packet of SWIM.
    Gossip = 3,
    /// Asks for a part of the list of nodes.
    AskMembers = 4,
    /// A part of the list of nodes.
    Members = 5,
    /// Asks for changes of a node's pipelines.
    AskPipelines = 6,
    /// Changes of the sender's pipelines.
    Pipelines = 7,
}

impl Kind {
    pub(super) fn is_greeting(self) -> bool {
        matches!(self, Self::Hello | Self::Welcome)
    }
}

/// A packet's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) format: u8,
    pub(super) kind: Kind,
    pub(super) to_session: u64,
    pub(super) from_session: u64,
    pub(super) counter: u64,
}

impl Head {
    pub(super) fn to_packet(self, content: &[u8]) -> Vec<u8> {
        let mut packet = Vec::with_capacity(HEAD_BYTES + content.len());
        packet.extend([self.format, self.kind as u8]);
        for number in [self.to_session, self.from_session, self.counter] {
            packet.put_u64(number);
        }
        packet.extend(content);
        packet
    }

    /// Reads the header. An unknown format is an error, because its packet kinds and contents may differ.
    pub(super) fn read(packet: &mut &[u8], own_format: u8) -> Result<Self, Refused> {
        let format = packet.try_get_u8()?;
        if format != GREETING_FORMAT && format != own_format {
            return Err(Refused::OtherFormat);
        }
        let kind = Kind::try_from(packet.try_get_u8()?).map_err(|_| Refused::Malformed)?;
        // Greetings must have their own format, and no other kind of packet may have it.
        if kind.is_greeting() != (format == GREETING_FORMAT) {
            return Err(Refused::Malformed);
        }
        let to_session = packet.try_get_u64()?;
        let from_session = packet.try_get_u64()?;
        let counter = packet.try_get_u64()?;
        Ok(Self { format, kind, to_session, from_session, counter })
    }
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("postcard encodes these types")
}

pub(super) fn take<'a, T: Deserialize<'a>>(packet: &mut &'a [u8]) -> Result<T, Refused> {
    let (value, rest) = postcard::take_from_bytes(packet).map_err(|_| Refused::Malformed)?;
    *packet = rest;
    Ok(value)
}

/// Writes a string or a record, which is a group of fields, with a length prefix.
fn put_record(packet: &mut Vec<u8>, record: &[u8]) {
    packet.push(u8::try_from(record.len()).expect("names, addresses and versions have limits"));
    packet.extend(record);
}

fn take_record<'a>(packet: &mut &'a [u8]) -> Result<&'a [u8], Refused> {
    let length = packet.try_get_u8()?.into();
    let (record, rest) = packet.split_at_checked(length).ok_or(Refused::Malformed)?;
    *packet = rest;
    Ok(record)
}

const LEFT: u8 = 1;
const IPV6: u8 = 2;

/// Writes a node's identity as one record. The record's first byte has the flags `LEFT`, for a node that has
/// left the cluster gracefully, and `IPV6`.
pub(super) fn put_identity(packet: &mut Vec<u8>, node: &Identity) {
    let mut record = Vec::with_capacity(140);
    let left_flag = if node.left { LEFT } else { 0 };
    let ipv6_flag = if node.address.is_ipv6() { IPV6 } else { 0 };
    record.push(left_flag | ipv6_flag);
    record.put_u64(node.session);
    record.put_u64(node.generation);
    match node.address.ip() {
        IpAddr::V4(ip) => record.extend(ip.octets()),
        IpAddr::V6(ip) => record.extend(ip.octets()),
    }
    record.put_u16(node.address.port());
    put_record(&mut record, node.name.as_bytes());
    put_record(packet, &record);
}

/// Reads the record that `put_identity` writes. Any bytes after the name are fields of a later release, and
/// are skipped.
pub(super) fn take_identity(packet: &mut &[u8]) -> Result<Identity, Refused> {
    let mut record = take_record(packet)?;
    let flags = record.try_get_u8()?;
    let session = record.try_get_u64()?;
    let generation = record.try_get_u64()?;
    let ip = if flags & IPV6 == 0 {
        Ipv4Addr::from_bits(record.try_get_u32()?).into()
    } else {
        Ipv6Addr::from_bits(record.try_get_u128()?).into()
    };
    let address = SocketAddr::new(ip, record.try_get_u16()?);
    let name = str::from_utf8(take_record(&mut record)?).map_err(|_| Refused::Malformed)?;
    Ok(Identity { left: flags & LEFT != 0, ..Identity::new(name, address, session, generation) })
}

/// The values of the byte that precedes a greeting's namesake.
const NO_NAMESAKE: u8 = 0;
const DOWN_NAMESAKE: u8 = 1;
const ACTIVE_NAMESAKE: u8 = 2;

/// The payload of a hello or a welcome. Its layout never changes, but new fields may be appended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Greeting {
    /// A number that the response echoes.
    pub(super) token: u64,
    pub(super) format: u8,
    pub(super) packet_size: usize,
    pub(super) node: Identity,
    /// Set only in a welcome.
    pub(super) namesake: Option<Namesake>,
}

/// An identity that the sender of a welcome already knows under the receiver's name: a different node, or the
/// receiver before a restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Namesake {
    pub(super) node: Identity,
    pub(super) is_active: bool,
}

impl Greeting {
    pub(super) fn write(&self) -> Vec<u8> {
        let mut content = Vec::new();
        content.put_u64(self.token);
        // The layout has the format that the node writes, and the oldest and the newest that it reads.
        content.extend([self.format; 3]);
        content.put_u16(u16::try_from(self.packet_size).expect("it has a limit"));
        put_identity(&mut content, &self.node);
        match &self.namesake {
            None => content.push(NO_NAMESAKE),
            Some(Namesake { node, is_active }) => {
                content.push(if *is_active { ACTIVE_NAMESAKE } else { DOWN_NAMESAKE });
                put_identity(&mut content, node);
            }
        }
        content
    }

    pub(super) fn read(mut content: &[u8]) -> Result<Self, Refused> {
        let content = &mut content;
        let token = content.try_get_u64()?;
        let format = content.try_get_u8()?;
        let _readable_formats = content.try_get_u16()?;
        let packet_size = content.try_get_u16()?.into();
        let node = take_identity(content)?;
        let namesake = match content.try_get_u8()? {
            NO_NAMESAKE => None,
            state => Some(Namesake { node: take_identity(content)?, is_active: state == ACTIVE_NAMESAKE }),
        };
        Ok(Self { token, format, packet_size, node, namesake })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, address: &str) -> Identity {
        Identity { left: true, ..Identity::new(name, address.parse().unwrap(), 7, 8) }
    }

    #[test]
    fn greetings_come_back_whole_and_longer_ones_of_later_releases_are_read() {
        let greeting = Greeting {
            token: 1,
            format: 3,
            packet_size: 1_400,
            node: node("a", "[::1]:7946"),
            namesake: Some(Namesake { node: node(&"b".repeat(100), "127.0.0.1:1"), is_active: true }),
        };
        let mut content = greeting.write();
        content.extend(b"a new field");
        assert_eq!(Greeting::read(&content).unwrap(), greeting);
        for length in 0..greeting.write().len() {
            assert_eq!(Greeting::read(&content[..length]), Err(Refused::Malformed), "{length} bytes");
        }
    }

    #[test]
    fn an_identity_with_fields_of_a_later_release_is_read() {
        let mut packet = Vec::new();
        put_identity(&mut packet, &node("a", "127.0.0.1:1"));
        packet[0] += 3;
        packet.extend([1, 2, 3, 99]);
        let mut rest = &packet[..];
        assert_eq!(take_identity(&mut rest).unwrap(), node("a", "127.0.0.1:1"));
        assert_eq!(rest, [99]);
    }
}
