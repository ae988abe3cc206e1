//! The counter of `ours/counter.rs`, on Melin's traits. A call adds an amount, and its reply is the total.

use std::io::{self, Read, Write};

use melin_app::auth::{ClientRole, NoRoles};
use melin_app::decoder::{Decoded, RequestDecoder};
use melin_app::encoder::ResponseEncoder;
use melin_app::{AppEvent, Application, ApplyCtx, CodecError, NoQuery, RejectReason};

const NUMBER_BYTES: usize = size_of::<u64>();

#[derive(Clone, Copy)]
pub(super) struct Amount(u64);

impl AppEvent for Amount {
    const MAX_ENCODED_SIZE: usize = NUMBER_BYTES;

    fn encoded_size(&self) -> usize {
        NUMBER_BYTES
    }

    fn encode(&self, into: &mut [u8]) -> usize {
        into[..NUMBER_BYTES].copy_from_slice(&self.0.to_le_bytes());
        NUMBER_BYTES
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let bytes = bytes.first_chunk().ok_or(CodecError::Truncated)?;
        Ok(Self(u64::from_le_bytes(*bytes)))
    }

    fn is_query(&self) -> bool {
        false
    }
}

#[derive(Default)]
pub(super) struct Total(u64);

impl Application for Total {
    type Event = Amount;
    type Sizing = ();
    /// `None` if the node has refused the call.
    type Report = Option<u64>;
    type QueryResponse = NoQuery;

    const APP_VERSION: u16 = 1;

    fn apply(&mut self, amount: Amount, _: &ApplyCtx, reports: &mut Vec<Option<u64>>) {
        self.0 += amount.0;
        reports.push(Some(self.0));
    }

    fn build_reject(_: &Amount, _: RejectReason) -> Option<u64> {
        None
    }

    fn snapshot<W: Write>(&self, into: &mut W) -> io::Result<()> {
        into.write_all(&self.0.to_le_bytes())
    }

    fn restore<R: Read>(from: &mut R) -> io::Result<Self> {
        let mut bytes = [0; NUMBER_BYTES];
        from.read_exact(&mut bytes)?;
        Ok(Self(u64::from_le_bytes(bytes)))
    }
}

/// A request and a reply are each a little-endian number. A refusal is one byte.
pub(super) struct Wire;

impl RequestDecoder for Wire {
    type Event = Amount;
    type Role = NoRoles;

    fn decode(&self, body: &[u8], _: ClientRole<NoRoles>) -> Decoded<Amount> {
        Amount::decode(body).map_or(Decoded::DecodeError("an amount has 8 bytes"), Decoded::Permitted)
    }
}

impl ResponseEncoder for Wire {
    type Report = Option<u64>;
    type Query = NoQuery;

    fn encode_report(&self, total: &Option<u64>, into: &mut [u8]) -> Result<usize, &'static str> {
        let Some(total) = total else {
            into[0] = 0;
            return Ok(1);
        };
        Ok(Amount(*total).encode(into))
    }

    fn encode_query(&self, query: &NoQuery, _: &mut [u8]) -> Result<usize, &'static str> {
        match *query {}
    }
}
