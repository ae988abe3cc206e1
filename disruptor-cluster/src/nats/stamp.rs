//! The NATS headers of a record. Earlier versions ignore unknown headers, and write only the first header.
//!
//! | header | value |
//! |---|---|
//! | `Disruptor-Epoch` | the epoch of the leader that wrote the record |
//! | `Disruptor-Generation` | its generation, unless that is 0 |
//! | `Disruptor-Committed` | under `quorum`: the fields of a [`Commit`], such as `17 true` |
//! | `Disruptor-Checksum` | that of the record that it continues, and its own: 8 hexadecimal digits each |
//! | `Disruptor-Term` | in the first record of an epoch: the [`Term`] as JSON |
//!
//! A checksum is the CRC-32C of the previous checksum (4 bytes), the epoch (8 bytes), the term's JSON and the
//! message. So two replicas with the same checksum have read the same records.
//!
//! A *record* is a message of the replicated log in JetStream. A *term* is a period in which one process
//! leads. The *epoch* increases with each record that names a leader. The *generation* is the epoch in which
//! an operator last made one replica authoritative, or 0.

use async_nats::HeaderMap;
use disruptor_engine::Sequence;

use crate::replication::checkpoint::term::Term;

const EPOCH: &str = "Disruptor-Epoch";
const GENERATION: &str = "Disruptor-Generation";
const COMMITTED: &str = "Disruptor-Committed";
const CHECKSUM: &str = "Disruptor-Checksum";
const TERM: &str = "Disruptor-Term";

/// A record's checksum, and that of its predecessor, which is 0 for the first record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) previous: u32,
    pub(crate) own: u32,
}

impl Link {
    /// Parses two hexadecimal checksums with a space between them.
    fn parse(header: &str) -> Option<Self> {
        let (previous, own) = header.split_once(' ')?;
        let parse_hex = |digits: &str| u32::from_str_radix(digits, 16).ok();
        Some(Self { previous: parse_hex(previous)?, own: parse_hex(own)? })
    }
}

/// Identifies a record of the log, by its number and its checksum.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Mark {
    pub(crate) number: u64,
    /// Earlier versions write no checksums, and JetStream doesn't report them.
    pub(crate) checksum: Option<u32>,
}

/// What was acknowledged when a record was sent. A replica that can't read up to that record still learns
/// that it must not lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Commit {
    /// The sequence after the last acknowledged event.
    pub(crate) next: Sequence,
    /// Whether a majority had caught up with the term, so that the record itself may be acknowledged.
    pub(crate) has_majority: bool,
}

impl Commit {
    /// Parses a header such as `17 true`.
    fn parse(header: &str) -> Option<Self> {
        let (next, has_majority) = header.split_once(' ')?;
        Some(Self { next: next.parse().ok()?, has_majority: has_majority.parse().ok()? })
    }
}

/// What the headers of a record say.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) epoch: Option<u64>,
    pub(crate) generation: u64,
    pub(crate) commit: Option<Commit>,
    pub(crate) link: Option<Link>,
    /// The term's raw JSON, which later versions may extend.
    term: Option<String>,
}

impl Stamp {
    /// Returns the stamp for a new record with this message. `previous` is the checksum of the record before
    /// it. Only the first record of an epoch has a `term`.
    pub(crate) fn new(message: &[u8], epoch: u64, previous: Option<u32>, term: Option<&Term>) -> Self {
        let term = term.map(|term| serde_json::to_string(term).expect("it is plain data"));
        let mut stamp = Self { epoch: Some(epoch), term, ..Self::default() };
        let previous = previous.unwrap_or(0);
        stamp.link = Some(Link { previous, own: stamp.compute_checksum(previous, message) });
        stamp
    }

    pub(crate) fn of_generation(self, generation: u64) -> Self {
        Self { generation, ..self }
    }

    pub(crate) fn with_commit(self, commit: Option<Commit>) -> Self {
        Self { commit, ..self }
    }

    /// Returns the checksum of a record: the CRC-32C of the previous record's checksum, the epoch, the term
    /// and the message.
    fn compute_checksum(&self, previous: u32, message: &[u8]) -> u32 {
        let previous = previous.to_le_bytes();
        let epoch = self.epoch.unwrap_or(0).to_le_bytes();
        let term = self.term.as_deref().unwrap_or_default().as_bytes();
        [&previous[..], &epoch, term, message].into_iter().fold(0, crc32c::crc32c_append)
    }

    /// Whether the message matches its checksum. A record without a checksum, as earlier versions write it,
    /// always matches.
    pub(crate) fn fits(&self, message: &[u8]) -> bool {
        self.link.is_none_or(|link| link.own == self.compute_checksum(link.previous, message))
    }

    pub(crate) fn checksum(&self) -> Option<u32> {
        self.link.map(|link| link.own)
    }

    /// Returns the term, which only the first record of an epoch has. Returns `None` for invalid JSON too.
    pub(crate) fn term(&self) -> Option<Term> {
        serde_json::from_str(self.term.as_ref()?).ok()
    }

    /// Parses a record's headers. A header that can't be parsed counts as missing.
    pub(crate) fn read(headers: &HeaderMap) -> Self {
        let text = |name| headers.get(name).map(|value| value.as_str());
        let link = text(CHECKSUM).and_then(Link::parse);
        let commit = text(COMMITTED).and_then(Commit::parse);
        let number = |name| text(name).and_then(|digits| digits.parse().ok());
        let epoch = number(EPOCH);
        let generation = number(GENERATION).unwrap_or(0);
        Self { epoch, generation, commit, link, term: text(TERM).map(str::to_owned) }
    }

    pub(crate) fn headers(&self) -> HeaderMap {
        let link = self.link.map(|link| format!("{:08x} {:08x}", link.previous, link.own));
        let epoch = self.epoch.map(|epoch| epoch.to_string());
        let generation = (self.generation > 0).then(|| self.generation.to_string());
        let commit = self.commit.map(|it| format!("{} {}", it.next, it.has_majority));
        let mut headers = HeaderMap::new();
        for (name, value) in [
            (EPOCH, &epoch),
            (GENERATION, &generation),
            (COMMITTED, &commit),
            (CHECKSUM, &link),
            (TERM, &self.term),
        ] {
            if let Some(value) = value {
                headers.insert(name, value.as_str());
            }
        }
        headers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checksum_covers_the_message_and_everything_before_it() {
        let commit = Some(Commit { next: 17, has_majority: true });
        let stamp = Stamp::new(b"sell 5", 3, Some(7), None).of_generation(2).with_commit(commit);
        let read = Stamp::read(&stamp.headers());
        assert_eq!(read, stamp);
        assert!(read.fits(b"sell 5") && !read.fits(b"sell 6"));
        assert_ne!(Stamp::new(b"sell 5", 3, Some(8), None).checksum(), stamp.checksum());
        assert_ne!(Stamp::new(b"sell 5", 4, Some(7), None).checksum(), stamp.checksum());
    }
}
