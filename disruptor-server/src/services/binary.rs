//! The inputs and the replies of binary calls, which travel as postcard.

use std::sync::OnceLock;

use disruptor_service::__private::Connection;
use disruptor_service::__private::codec::{Binary, EncodeBuffer, Format};
use disruptor_service::{BoxError, Declaration};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::reply::RequestError;

pub(super) struct BinaryFormat<D: Declaration> {
    parse: fn(&[u8]) -> Result<D::Input, BoxError>,
    write: fn(&D::Reply, &mut Vec<u8>) -> Result<(), BoxError>,
    /// True if the log can store a call's body as it is. This depends only on the input's type, but finding
    /// it out takes a value of that type, so the first call decides.
    is_stored_as_sent: OnceLock<bool>,
}

impl<D: Declaration> BinaryFormat<D> {
    pub(super) fn new() -> Self
    where
        D::Input: DeserializeOwned,
        D::Reply: Serialize,
    {
        Self {
            parse: Binary::read_untrusted,
            write: |reply, into| Binary::write(reply, into),
            is_stored_as_sent: OnceLock::new(),
        }
    }

    /// Validates the postcard body of a call, and returns the bytes for the log.
    #[inline]
    pub(super) fn encode<'a>(
        &self,
        connection: &'a mut Connection<D>,
        body: &'a [u8],
    ) -> Result<&'a [u8], RequestError> {
        let input = (self.parse)(body).map_err(|error| {
            RequestError::Invalid(format!(
                "the binary input is invalid ({error}): postcard has no names, so the client needs the \
                 service's own type, without serde's `tag`, `untagged`, `flatten` or `skip_serializing_if`"
            ))
        })?;
        // The log stores a type with `stored_as_binary!(unchecked: …)` as postcard, and doesn't check it. So
        // `body` can go into the log as it is.
        if *self.is_stored_as_sent.get_or_init(|| Binary::is_stored_unchecked(&input)) {
            return Ok(body);
        }
        // For any other type, `connection.encode` encodes `input` again, and checks that it reads back the
        // same.
        match Binary::refusing_json(|| connection.encode(&input, None)) {
            Ok(encoded) => Ok(encoded?),
            // The log stores this type as JSON, so only the JSON was checked. The client's postcard might
            // still have been misread, so refuse the call.
            Err(reason) => Err(RequestError::Invalid(format!("the input can't be binary, because {reason}"))),
        }
    }

    /// Appends a reply to `into` as postcard. Fails if the reply wouldn't read back the same, or if its type
    /// is stored as JSON. The check encodes the reply into `scratch` first.
    #[inline]
    pub(super) fn write_postcard(
        &self,
        reply: &D::Reply,
        scratch: &mut EncodeBuffer,
        into: &mut Vec<u8>,
    ) -> Result<(), BoxError> {
        Binary::check_reply(scratch, reply)?;
        (self.write)(reply, into)
    }
}
