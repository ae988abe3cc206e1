//! Publishes events to NATS.
//!
//! JetStream acknowledges each message. Plain NATS doesn't, so the stage sends itself a message behind each
//! batch: the server handles messages of a connection in order, so it has the batch when that one comes back.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, PoisonError};

use async_nats::jetstream::context::PublishErrorKind;
use async_nats::{Client, ConnectOptions, HeaderMap, Subscriber, jetstream};
use bytes::Bytes;
use disruptor_api::{NatsStage, Secret};
use disruptor_engine::{Event, Sequence};
use futures_util::StreamExt;
use tokio::runtime::Runtime;
use ureq::http::Uri;

use super::deliveries::delivery_id;
use super::handler::{Failure, Handler, Recipe, Taken};
use super::targets::Origin;
use super::{Check, Context, Kind, MAX_BATCH_BYTES, Permissions};
use crate::outgoing::tls_config;

/// The longest subject that makes sense.
const LONGEST_SUBJECT: usize = 255;

struct Nats {
    stage: NatsStage,
    permissions: Arc<Permissions>,
    /// The pipeline and the stage.
    source: String,
    messages: Vec<Message>,
    size: usize,
    connection: Option<Connection>,
    /// Runs the connection. It comes last, because the connection ends on it.
    runtime: Runtime,
}

struct Message {
    id: String,
    sequence: Sequence,
    data: Bytes,
}

struct Connection {
    client: Client,
    /// Gets what the stage sends to itself.
    own: Subscriber,
    own_subject: String,
    /// What the server has complained about last, such as a missing permission.
    complaint: Arc<Mutex<Option<String>>>,
}

/// Returns the host and port in the address of a NATS server.
fn origin(url: &str) -> Result<(Origin, bool), String> {
    let uri = url.parse::<Uri>().map_err(|error| error.to_string())?;
    let is_tls = match uri.scheme_str() {
        Some("nats") => false,
        Some("tls") => true,
        _ => return Err("it must begin with `nats://` or `tls://`".to_owned()),
    };
    let authority = uri.authority().ok_or("it has no host")?;
    if authority.as_str().contains('@') {
        return Err("a name and password can't be in it; use the keys `user` and `password`".to_owned());
    }
    Ok((Origin::new(authority, 4222), is_tls))
}

impl<'a> Kind<'a> for &'a NatsStage {
    fn name(&self) -> &'static str {
        "nats"
    }

    fn check(&self, check: &mut Check<'_>) {
        match origin(&self.url) {
            Ok((origin, _)) => check.origin(&origin),
            Err(reason) => {
                let text = format!("`{}` is not the URL of a NATS server: {reason}", self.url.escape_debug());
                check.error("/url", text, "write it as in `nats://127.0.0.1:4222`");
            }
        }
        let is_token = |part: &str| {
            !["", "*", ">"].contains(&part)
                && !part.contains(|it: char| it.is_whitespace() || it.is_control())
        };
        if self.subject.len() > LONGEST_SUBJECT || !self.subject.split('.').all(is_token) {
            let text = format!("`{}` can't be a subject to publish to", self.subject.escape_debug());
            check.error("/subject", text, "write words with dots between them, as in `orders.new`");
        }
        if self.user.is_some() != self.password.is_some() {
            let (there, missing) =
                if self.user.is_some() { ("user", "password") } else { ("password", "user") };
            check.error(
                &format!("/{there}"),
                format!("`{there}` needs `{missing}`"),
                format!("add `{missing}`"),
            );
        }
        check.batch(self.batch);
        check.timeout(self.timeout.0);
    }

    fn build(&self, context: &Context<'_>) -> Recipe {
        let (stage, source) = (NatsStage::clone(self), context.source());
        let permissions = Arc::clone(&context.environment.permissions);
        Recipe::new(move || Nats::new(stage.clone(), Arc::clone(&permissions), source.clone()))
    }

    fn secrets(&self) -> Vec<(String, &'a Secret)> {
        let secrets = [("/token", &self.token), ("/password", &self.password)];
        secrets.into_iter().filter_map(|(pointer, it)| Some((pointer.to_owned(), it.as_ref()?))).collect()
    }

    fn targets(&self) -> Vec<(String, &'a str)> {
        Vec::new()
    }
}

impl Nats {
    fn new(stage: NatsStage, permissions: Arc<Permissions>, source: String) -> Result<Self, Failure> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("nats")
            .enable_all()
            .build()
            .map_err(|error| Failure::Wait(format!("cannot start a thread for NATS: {error}")))?;
        Ok(Self { stage, permissions, source, messages: Vec::new(), size: 0, connection: None, runtime })
    }

    /// Finds the addresses of the server that the operator allows.
    fn addresses(&self, origin: &Origin) -> Result<Vec<SocketAddr>, Failure> {
        let failed = |reason| Failure::Wait(format!("cannot reach the NATS server `{origin}`: {reason}"));
        let found = (origin.host.as_str(), origin.port).to_socket_addrs();
        let found: Vec<_> = found.map_err(|error| failed(error.to_string()))?.collect();
        self.permissions.targets.select(origin, &found).map_err(failed)
    }

    fn connect(&self) -> Result<Connection, Failure> {
        let (origin, is_tls) = origin(&self.stage.url).map_err(Failure::Wait)?;
        let addresses = self.addresses(&origin)?;
        let complaint = Arc::new(Mutex::new(None));
        let heard = Arc::clone(&complaint);
        let mut options = ConnectOptions::new()
            .name(&self.source)
            .connection_timeout(self.stage.timeout.0)
            // Another server of the cluster may not be allowed.
            .ignore_discovered_servers()
            .event_callback(move |event| {
                if let async_nats::Event::ServerError(error) = event {
                    *heard.lock().unwrap_or_else(PoisonError::into_inner) = Some(error.to_string());
                }
                std::future::ready(())
            });
        let secret = |secret: &Option<Secret>| secret.as_ref().map(|secret| secret.reveal().to_owned());
        if let Some(token) = secret(&self.stage.token) {
            options = options.token(token);
        }
        if let (Some(user), Some(password)) = (&self.stage.user, secret(&self.stage.password)) {
            options = options.user_and_password(user.clone(), password);
        }
        if is_tls {
            // The connection goes to an address that was checked, and the certificate is that of the name.
            options = options
                .require_tls(true)
                .tls_server_name(&origin.host)
                .tls_client_config(tls_config(&self.permissions.authorities));
        }
        let servers: Vec<String> = addresses.iter().map(|address| format!("nats://{address}")).collect();
        let failed = |error: &dyn std::fmt::Display| {
            Failure::Wait(format!(
                "cannot connect to the NATS server `{}:{}`: {error}",
                origin.host, origin.port
            ))
        };
        let connected = async {
            let client = options.connect(servers).await.map_err(|error| failed(&error))?;
            let own_subject = client.new_inbox();
            let own = client.subscribe(own_subject.clone()).await.map_err(|error| failed(&error))?;
            Ok(Connection { client, own, own_subject, complaint })
        };
        let limited = async { tokio::time::timeout(self.stage.timeout.0, connected).await };
        self.runtime.block_on(limited).unwrap_or_else(|_| Err(failed(&"it gives no answer")))
    }
}

impl Connection {
    fn complaint(&self) -> Option<String> {
        self.complaint.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Publishes messages, and returns when the server has them.
    async fn publish(&mut self, stage: &NatsStage, messages: &[Message]) -> Result<(), Failure> {
        let limit = stage.timeout.0;
        let sent = if stage.jetstream {
            tokio::time::timeout(limit, self.publish_to_stream(stage, messages)).await
        } else {
            tokio::time::timeout(limit, self.publish_plainly(stage, messages)).await
        };
        let sent = sent.unwrap_or_else(|_| {
            Err(Failure::Wait(format!(
                "NATS hasn't confirmed messages for {}",
                humantime::format_duration(limit)
            )))
        });
        match (self.complaint(), sent) {
            (None, sent) => sent,
            (Some(_), Err(Failure::Event(reason))) => Err(Failure::Event(reason)),
            (Some(complaint), _) => Err(Failure::Wait(format!("NATS refuses messages: {complaint}"))),
        }
    }

    async fn publish_to_stream(&self, stage: &NatsStage, messages: &[Message]) -> Result<(), Failure> {
        let context = jetstream::new(self.client.clone());
        let mut waiting = Vec::with_capacity(messages.len());
        for message in messages {
            let mut headers = headers(message);
            headers.insert(async_nats::header::NATS_MESSAGE_ID, message.id.as_str());
            let sent =
                context.publish_with_headers(stage.subject.clone(), headers, message.data.clone()).await;
            waiting.push(sent.map_err(|error| explain(&error, stage))?);
        }
        for confirmed in waiting {
            confirmed.await.map_err(|error| explain(&error, stage))?;
        }
        Ok(())
    }

    async fn publish_plainly(&mut self, stage: &NatsStage, messages: &[Message]) -> Result<(), Failure> {
        let failed = |error: async_nats::PublishError| match error.kind() {
            async_nats::PublishErrorKind::MaxPayloadExceeded => Failure::Event(error.to_string()),
            _ => Failure::Wait(format!("cannot publish to NATS: {error}")),
        };
        for message in messages {
            let sent = self.client.publish_with_headers(
                stage.subject.clone(),
                headers(message),
                message.data.clone(),
            );
            sent.await.map_err(failed)?;
        }
        self.client.publish(self.own_subject.clone(), Bytes::new()).await.map_err(failed)?;
        match self.own.next().await {
            Some(_) => Ok(()),
            None => Err(Failure::Wait("the connection to NATS has ended".to_owned())),
        }
    }
}

fn headers(message: &Message) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert("Disruptor-Sequence", message.sequence.to_string());
    headers
}

fn explain(error: &jetstream::context::PublishError, stage: &NatsStage) -> Failure {
    match error.kind() {
        PublishErrorKind::MaxPayloadExceeded => Failure::Event(error.to_string()),
        PublishErrorKind::StreamNotFound => Failure::Wait(format!(
            "no stream of JetStream takes the subject `{}`: create one, or leave `jetstream` out",
            stage.subject
        )),
        // The stream itself refuses the message, for example because it is too large for it.
        PublishErrorKind::Other => Failure::Attempt(format!("JetStream refuses the message: {error}")),
        _ => Failure::Wait(format!("JetStream hasn't confirmed a message: {error}")),
    }
}

impl Handler for Nats {
    fn batch(&self) -> usize {
        self.stage.batch as usize
    }

    fn is_full(&self) -> bool {
        self.size >= MAX_BATCH_BYTES
    }

    fn begin(&mut self) {
        self.messages.clear();
        self.size = 0;
    }

    fn take(&mut self, event: &Event<'_>) -> Result<Taken, Failure> {
        self.size += event.payload().len();
        let (id, data) = (delivery_id(&self.source, event), Bytes::copy_from_slice(event.payload()));
        self.messages.push(Message { id, sequence: event.sequence, data });
        Ok(Taken::Passed)
    }

    fn finish(&mut self) -> Result<(), Failure> {
        if self.messages.is_empty() {
            return Ok(());
        }
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect()?,
        };
        self.runtime.block_on(connection.publish(&self.stage, &self.messages))?;
        // After a failure the next attempt connects anew, and looks the address up again.
        self.connection = Some(connection);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_needs_a_scheme_and_has_a_default_port() {
        let found = |url| origin(url).map(|(origin, is_tls)| (origin.host, origin.port, is_tls));
        assert_eq!(found("nats://127.0.0.1"), Ok(("127.0.0.1".to_owned(), 4222, false)));
        assert_eq!(found("tls://Nats.example.com:4443"), Ok(("nats.example.com".to_owned(), 4443, true)));
        for wrong in ["127.0.0.1:4222", "http://127.0.0.1", "nats://a:b@127.0.0.1", ""] {
            assert!(found(wrong).is_err(), "{wrong}");
        }
    }
}
