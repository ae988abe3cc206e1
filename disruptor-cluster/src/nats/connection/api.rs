//! Requests to JetStream's API, with errors that name their cause.

use async_nats::jetstream::context::RequestErrorKind;
use async_nats::jetstream::response::Response;
use async_nats::jetstream::{self, ErrorCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Nats;
use crate::Error;

const ENABLE: &str = "start nats-server with `--jetstream`, and give the account `jetstream: enabled`";

impl Nats {
    /// Sends a request. The inner error is JetStream's error response, so that callers can handle the errors
    /// they expect. `action` says in an error what couldn't be done.
    pub(crate) async fn call_api<T: DeserializeOwned>(
        &self,
        action: &'static str,
        subject: String,
        body: &impl Serialize,
    ) -> Result<Result<T, jetstream::Error>, Error> {
        // A disconnected client would queue the request, which could then take effect after its timeout.
        self.wait_until_connected(action).await?;
        match self.context().request(subject, body).await {
            Ok(Response::<Value>::Ok(value)) => {
                let decoded: T = serde_json::from_value(value).map_err(|error| Error::nats(action, error))?;
                Ok(Ok(decoded))
            }
            Ok(Response::Err { error }) => Ok(Err(error)),
            Err(error) if error.kind() == RequestErrorKind::NoResponders => {
                let reason = "JetStream is disabled on the NATS server, or is still starting".to_owned();
                Err(Error::Refused { action, reason, remedy: ENABLE })
            }
            Err(error) => Err(self.unanswered(action, error)),
        }
    }

    /// Returns the settings and state of a stream, or `None` if there is no such stream.
    pub(crate) async fn stream_info<T: DeserializeOwned>(
        &self,
        action: &'static str,
        stream: &str,
    ) -> Result<Option<T>, Error> {
        match self.call_api(action, format!("STREAM.INFO.{stream}"), &()).await? {
            Ok(info) => Ok(Some(info)),
            Err(error) if error.error_code() == ErrorCode::STREAM_NOT_FOUND => Ok(None),
            Err(error) => Err(convert_api_error(action, &error)),
        }
    }
}

/// Converts JetStream's error response. `action` says in the error what couldn't be done.
///
/// `NoRoom` and `Refused` need an operator. `Error::nats` is for errors that may pass by themselves.
pub(crate) fn convert_api_error(action: &'static str, error: &jetstream::Error) -> Error {
    let reason = error.to_string();
    match error.error_code() {
        ErrorCode::STORAGE_RESOURCES_EXCEEDED
        | ErrorCode::ACCOUNT_RESOURCES_EXCEEDED
        | ErrorCode::INSUFFICIENT_RESOURCES
        | ErrorCode::MAXIMUM_STREAMS_LIMIT
        | ErrorCode::STREAM_MAX_STREAM_BYTES_EXCEEDED => Error::NoRoom { action, reason },
        // A NATS cluster returns the same error code for servers that are out of storage and for servers that
        // are down, so check the message too.
        ErrorCode::CLUSTER_NO_PEERS if reason.contains("insufficient") => Error::NoRoom { action, reason },
        // Either servers are down, and `remedy` helps, or they have lost writes. Use `Error::nats`, because
        // its message also has the advice for lost writes.
        ErrorCode::CLUSTER_NO_PEERS => {
            let remedy = "start all NATS servers, or lower `server.cluster.replicas`";
            Error::nats(action, format!("{reason}; {remedy}"))
        }
        ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED | ErrorCode::NO_LIMITS => {
            let remedy =
                "start all NATS servers, or set `server.cluster.replicas` to a number that NATS allows";
            Error::Refused { action, reason, remedy }
        }
        ErrorCode::JETSTREAM_NOT_ENABLED | ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT => {
            Error::Refused { action, reason, remedy: ENABLE }
        }
        _ => Error::nats(action, reason),
    }
}
