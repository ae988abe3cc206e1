//! The inputs and the replies of binary calls, which travel as postcard.

use disruptor_service::__private::codec::{Binary, Format, has_binary_input};
use disruptor_service::{BoxError, Declaration};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::served::RequestError;

pub(super) struct BinaryFormat<D: Declaration> {
    parse: fn(&[u8]) -> Result<D::Input, BoxError>,
    show: fn(&D::Reply, &mut Vec<u8>) -> Result<(), BoxError>,
    /// True if the log stores an input in the same way, so that it needn't be encoded again.
    pub(super) is_stored: bool,
}

impl<D: Declaration> BinaryFormat<D> {
    pub(super) fn new() -> Self
    where
        D::Input: DeserializeOwned,
        D::Reply: Serialize,
    {
        Self {
            parse: Binary::read_untrusted,
            show: |reply, into| Binary::write(reply, into),
            is_stored: has_binary_input::<D>(),
        }
    }

    #[inline]
    pub(super) fn parse(&self, body: &[u8]) -> Result<D::Input, RequestError> {
        (self.parse)(body).map_err(|error| {
            RequestError::Invalid(format!(
                "the binary input is invalid ({error}): postcard has no names, so the client needs the service's \
                 own type"
            ))
        })
    }

    #[inline]
    pub(super) fn show(&self, reply: &D::Reply, into: &mut Vec<u8>) -> Result<(), BoxError> {
        (self.show)(reply, into)
    }
}
