//! The kinds of requests between servers. The first byte of a request names its kind, and `dispatch` routes
//! by that byte. The file of each kind describes the bytes that follow.
//! Any change needs a new wire version, in `wire.rs` of `disruptor-cluster`.

/// The size that a request or a response should not exceed.
pub(super) const MAX_BYTES: usize = 1 << 20;

/// Events for a pipeline that the receiver leads: `relay`.
pub(super) const RELAY: u8 = 1;

/// A service's older outputs: `service/backfill`.
pub(super) const BACKFILL: u8 = 2;

/// Whether the receiver has a local pipeline of some name: `list/namesakes`.
pub(super) const HAS_PIPELINE: u8 = 3;

/// The checksum of some events: `compare`.
pub(super) const CHECKSUM: u8 = 4;

/// The outputs in a gap: `service/outputs_gap`.
pub(super) const OUTPUTS_GAP: u8 = 5;

/// A change of the list: `list/announce`.
pub(super) const ANNOUNCE: u8 = 6;

/// The receiver's alerts: `leaders_alerts`.
pub(super) const ALERTS: u8 = 7;

/// Messages for a service that the receiver leads: `service/channels`.
pub(super) const CHANNELS: u8 = 8;

/// Whether the receiver can run a definition: `list/consent`.
pub(super) const CHECK_DEFINITION: u8 = 9;

/// The build of a service's standby: `service/builds`.
pub(super) const BUILD: u8 = 10;

/// The receiver's time: `clocks`.
pub(super) const CLOCK: u8 = 11;

/// The replicas whose leadership may move: `balance`.
pub(super) const MOVABLE: u8 = 12;

/// Whether the receiver has a replica of some name: `list/namesakes`.
pub(super) const HAS_REPLICA: u8 = 13;

/// Returns a request or a response for another server: the byte `kind`, followed by `value`, which is encoded
/// with `postcard`.
pub(super) fn message(kind: u8, value: &impl serde::Serialize) -> Vec<u8> {
    append(value, vec![kind])
}

/// Returns a value that is encoded with `postcard`.
pub(super) fn encode(value: &impl serde::Serialize) -> Vec<u8> {
    append(value, Vec::new())
}

fn append(value: &impl serde::Serialize, into: Vec<u8>) -> Vec<u8> {
    postcard::serialize_with_flavor(value, into).expect("memory is the only limit")
}
