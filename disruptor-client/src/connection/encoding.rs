//! How the inputs and the replies of a connection's calls travel. Queries and private messages are always JSON.

use disruptor_api::{Refusal, build};
use postcard::{DecodeError, DeserializerError};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};
use crate::http::Http;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Encoding {
    #[default]
    Json,
    /// Postcard.
    Binary,
}

impl Encoding {
    #[inline]
    pub(super) fn write(self, value: &(impl Serialize + ?Sized), into: &mut Vec<u8>) -> Result {
        match self {
            Self::Json => disruptor_shape::write_json(value, into).map_err(Error::data),
            Self::Binary => postcard::serialize_with_flavor(value, into).map_err(Error::data),
        }
    }

    #[inline]
    pub(super) fn read<T: DeserializeOwned>(self, http: &Http, reply: &[u8]) -> Result<T> {
        if self == Self::Json {
            return http.parse(reply);
        }
        let cause = match postcard::take_from_bytes(reply) {
            Ok((value, [])) => return Ok(value),
            Ok((_, rest)) => format!("{} bytes follow the value", rest.len()),
            Err(DeserializerError::Decode(DecodeError::Pop(_))) => "it ends too early".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(http.wrong(format!(
            "the call was applied, but its binary reply isn't a `{}` ({cause}): use the service's own type, without \
             serde's `tag`, `untagged`, `flatten` or `skip_serializing_if`",
            std::any::type_name::<T>()
        )))
    }
}

/// The error of a binary call that can't be sent.
#[cold]
pub(super) fn needs_json() -> Error {
    build!(Refusal {
        status: 415,
        title: "Unsupported Media Type".to_owned(),
        detail: "a binary call needs a WebSocket".to_owned(),
        help: Some("call without `binary()` through a proxy that refuses WebSockets".to_owned()),
    })
    .into()
}
