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
    show: fn(&D::Reply, &mut Vec<u8>) -> Result<(), BoxError>,
    /// True if the log can store a body as it is. The first call decides, because an input may have no initial value.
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
            show: |reply, into| Binary::write(reply, into),
            is_stored_as_sent: OnceLock::new(),
        }
    }

    /// Validates the postcard body of a call, and returns the bytes for the log. These are the body itself if
    /// the input's type has `stored_as_binary!(unchecked: …)`. Otherwise the parsed input is encoded again,
    /// which fails if the log would store it as JSON.
    #[inline]
    pub(super) fn encode<'a>(
        &self,
        connection: &'a mut Connection<D>,
        body: &'a [u8],
    ) -> Result<&'a [u8], RequestError> {
        let input = (self.parse)(body).map_err(|error| {
            RequestError::Invalid(format!(
                "the binary input is invalid ({error}): postcard has no names, so the client needs the service's \
                 own type, without serde's `tag`, `untagged`, `flatten` or `skip_serializing_if`"
            ))
        })?;
        if *self.is_stored_as_sent.get_or_init(|| Binary::is_stored_unchecked(&input)) {
            return Ok(body);
        }
        match Binary::refusing_json(|| connection.encode(&input)) {
            Ok(encode_result) => Ok(encode_result?),
            Err(reason) => Err(RequestError::Invalid(format!("the input can't be binary, because {reason}"))),
        }
    }

    /// Appends a reply as postcard. Fails if the reply wouldn't read back the same. That check uses
    /// `scratch`.
    #[inline]
    pub(super) fn show(
        &self,
        reply: &D::Reply,
        scratch: &mut EncodeBuffer,
        into: &mut Vec<u8>,
    ) -> Result<(), BoxError> {
        Binary::check_reply(scratch, reply)?;
        (self.show)(reply, into)
    }
}
