//! The list of pipelines as it is stored: the key-value bucket `disruptor-CLUSTER` of JetStream.
//!
//! | key | value |
//! |---|---|
//! | `NAME` | a [`Listing`] as JSON. Earlier releases write only `id` and `definition` |
//! | `NAME` | a delete marker with `{"id": ID}`. Earlier releases write an empty one |
//! | `deleted/NAME/ID` | an empty delete marker: the tombstone of that pipeline, which stays for good |
//!
//! For compatibility, note that earlier releases treat every key that has a value as a pipeline, and ignore
//! keys with a delete marker. All reads go to the NATS server that leads the bucket. A lagging NATS replica
//! could return a stale value, which would look as if the list had been rolled back.
//!
//! A *slot* is the state of one key: vacant, a listing or a delete marker, with the revision of its last
//! write. The bucket is a JetStream stream with one subject for each key, and this module uses it as such.

use async_nats::jetstream::context::{PublishError, PublishErrorKind};
use async_nats::jetstream::message::{PublishMessage, StreamMessage};
use async_nats::jetstream::stream::{Info, LastRawMessageErrorKind};
use async_nats::jetstream::{self, ErrorCode};
use disruptor_engine::lock;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Nats;
use super::api::convert_api_error;
use super::provision::{PARALLEL_REQUESTS, list_name, list_subject};
use crate::Error;
use crate::listing::{Content, List, Listing, Slot, Version};

/// The key prefix of tombstones.
const TOMBSTONE: &str = "deleted/";

/// The header that makes a message a delete marker.
const OPERATION: &str = "KV-Operation";

const READ: &str = "read the list of pipelines";
const DELETE: &str = "delete the pipeline";

impl Nats {
    /// Reads the list of pipelines from its key-value bucket, and creates the bucket if it is missing. If
    /// `only` names a pipeline, the result may lack the entries of all other pipelines.
    pub(crate) fn list(&self, only: Option<&str>) -> Result<List, Error> {
        self.block_on(async || {
            let bucket_stream = list_name(self.settings());
            let Some(bucket) = self.stream_info::<Info>(READ, &bucket_stream).await? else {
                self.add_list().await?;
                return Ok(List::default());
            };
            let mut list = unread_list(&bucket);
            // The version changes with every write, so a cached list with the same version is up to date.
            if let Some(cached) = self.cached_list(list.version) {
                // The version doesn't cover `created_micros`, so use the value that was just read.
                return Ok(List { created_micros: list.created_micros, ..cached });
            }
            self.read_slots(&mut list, only).await?;
            // Only a complete list is cached.
            if only.is_none() {
                *lock(&self.last_list) = Some(list.clone());
            }
            Ok(list)
        })
    }

    /// Returns the last complete list that was read, if it has this version.
    fn cached_list(&self, version: Version) -> Option<List> {
        lock(&self.last_list).as_ref().filter(|last| last.version == version).cloned()
    }

    /// Reads the bucket's entries into `list`:
    ///
    /// - `list.slots` gets the entry of each pipeline name, or just the entry of `only` if that is given.
    /// - `list.tombstones` gets the names and ids of all deleted pipelines.
    async fn read_slots(&self, list: &mut List, only: Option<&str>) -> Result<(), Error> {
        // A tombstone has its name and id in its key, and no value. So only the other keys must be read.
        let mut names = Vec::new();
        for key in self.keys().await? {
            if let Some((name, id)) = split_tombstone_key(&key) {
                let Ok(id) = id.parse::<u64>() else { continue };
                list.tombstones.insert((name.to_owned(), id));
            } else if only.is_none() || only == Some(key.as_str()) {
                names.push(key);
            }
        }
        let reads = stream::iter(names).map(|name| async { self.slot(&name).await.map(|slot| (name, slot)) });
        list.slots = reads.buffer_unordered(PARALLEL_REQUESTS).try_collect().await?;
        // A pipeline may have been deleted after `keys` returned, so that the loop above has missed its
        // tombstone. The pipeline's slot has the deleted id too, so take it from there.
        for (name, slot) in &list.slots {
            if let Content::Deleted(Some(id)) = slot.content {
                list.tombstones.insert((name.clone(), id));
            }
        }
        Ok(())
    }

    /// Stores a listing. Returns false if its key has changed since `slot` was read.
    pub(crate) fn put_listing(&self, name: &str, listing: &Listing, slot: &Slot) -> Result<bool, Error> {
        let payload = serde_json::to_vec(listing).expect("it has only texts as keys");
        let message = PublishMessage::build().payload(payload.into());
        let message = message.expected_last_subject_sequence(slot.revision);
        self.block_on(async || self.write("declare the pipeline", name, message).await)
    }

    /// Deletes the pipeline with this id: first writes its tombstone, then frees its name, then removes its
    /// log.
    pub(crate) fn put_tombstone(&self, name: &str, id: u64) -> Result<(), Error> {
        self.block_on(async || {
            self.write(DELETE, &tombstone_key(name, id), delete_marker()).await?;
            self.free_name(name, id).await?;
            // Ignore errors, because a leftover log only wastes space.
            let _ = self.delete_log(name, id).await;
            Ok(())
        })
    }

    /// Replaces the listing under this name with a delete marker, if the listing has this id.
    async fn free_name(&self, name: &str, id: u64) -> Result<(), Error> {
        loop {
            let slot = self.slot(name).await?;
            let holds_name = slot.listing().is_some_and(|listing| listing.id == id);
            if !holds_name {
                return Ok(());
            }
            let marker = delete_marker().payload(json!({"id": id}).to_string().into());
            if self.write(DELETE, name, marker.expected_last_subject_sequence(slot.revision)).await? {
                return Ok(());
            }
            // A concurrent write has changed the key first, so read it again.
        }
    }

    /// Whether the pipeline list shows that the pipeline with this id was deleted or replaced. Returns false
    /// if the list itself was lost, because that proves nothing about the pipeline.
    pub(crate) async fn is_gone(&self, name: &str, id: u64) -> Result<bool, Error> {
        if self.stream_info::<Value>(READ, &list_name(self.settings())).await?.is_none() {
            return Ok(false);
        }
        Ok(match self.slot(name).await?.content {
            // An earlier release has deleted the pipeline, without recording its id.
            Content::Deleted(None) => true,
            // Another pipeline has taken the name.
            Content::Declared(listing) if listing.id != id => true,
            // A deletion first writes a tombstone under a separate key, and only then frees the name. So even
            // a pipeline that is still declared under its name may be deleted.
            _ => self.has_tombstone(name, id).await?,
        })
    }

    /// Whether the list of pipelines has a tombstone for this pipeline, which records its deletion. Returns
    /// false if the list is missing.
    pub(crate) async fn has_tombstone(&self, name: &str, id: u64) -> Result<bool, Error> {
        let has_list = self.stream_info::<Value>(READ, &list_name(self.settings())).await?.is_some();
        // A tombstone has no value, so it is enough that its key was ever written.
        Ok(has_list && self.slot(&tombstone_key(name, id)).await?.content != Content::Vacant)
    }

    /// Returns all keys of the bucket, including those with a delete marker.
    async fn keys(&self) -> Result<Vec<String>, Error> {
        // Each key is a subject of the bucket's stream. With the wildcard filter `>`, the stream's info lists
        // all its subjects, one page for each request.
        let subject = format!("STREAM.INFO.{}", list_name(self.settings()));
        let prefix = list_subject(self.settings(), "");
        let mut keys = Vec::new();
        loop {
            let page_request = json!({"subjects_filter": ">", "offset": keys.len()});
            let info = self.call_api::<Value>(READ, subject.clone(), &page_request).await?;
            let info = info.map_err(|error| convert_api_error(READ, &error))?;
            let Some(subjects) = info["state"]["subjects"].as_object() else { return Ok(keys) };
            keys.extend(subjects.keys().map(|subject| subject.replacen(&prefix, "", 1)));
            let total_keys = info["total"].as_u64().unwrap_or(0);
            let is_last_page = subjects.is_empty() || keys.len() as u64 >= total_keys;
            if is_last_page {
                return Ok(keys);
            }
        }
    }

    /// Reads the last value of a key. A key that was never written has a vacant slot.
    async fn slot(&self, key: &str) -> Result<Slot, Error> {
        let stream = self.context().get_stream_no_info(list_name(self.settings())).await;
        let stream = stream.map_err(|error| Error::nats(READ, error))?;
        match stream.get_last_raw_message_by_subject(&list_subject(self.settings(), key)).await {
            Ok(message) => read_slot(&message).map_err(|error| Error::Refused {
                action: READ,
                reason: format!("the key `{key}` has no declaration: {error}"),
                remedy: "delete that key from the bucket in NATS",
            }),
            Err(error) if error.kind() == LastRawMessageErrorKind::NoMessageFound => Ok(Slot::default()),
            Err(error) => Err(self.unanswered(READ, error)),
        }
    }

    /// Writes a key, and notifies the other nodes. Returns false if a concurrent write changed the key first.
    async fn write(&self, action: &'static str, key: &str, message: PublishMessage) -> Result<bool, Error> {
        self.wait_until_connected(action).await?;
        if let Err(error) = self.send_confirmed(key, message).await {
            if is_conflict(&error) {
                return Ok(false);
            }
            if let Some(refusal) = refusal_of(&error) {
                return Err(convert_api_error(action, refusal));
            }
            return Err(self.unanswered(action, error));
        }
        self.announce_list_change().await;
        Ok(true)
    }

    /// Sends a message to a key of the bucket, and waits until JetStream confirms it.
    async fn send_confirmed(&self, key: &str, message: PublishMessage) -> Result<(), PublishError> {
        let subject = list_subject(self.settings(), key);
        let confirmation = self.context().send_publish(subject, message).await?;
        confirmation.await?;
        Ok(())
    }
}

/// Returns a list that has the bucket's time of creation and version, but no slots or tombstones yet.
fn unread_list(bucket: &Info) -> List {
    List {
        created_micros: (bucket.created.unix_timestamp_nanos() / 1000) as u64,
        version: Version {
            keys: bucket.state.messages,
            revision: bucket.state.last_sequence,
            written_nanos: bucket.state.last_timestamp.unix_timestamp_nanos(),
        },
        ..List::default()
    }
}

fn delete_marker() -> PublishMessage {
    PublishMessage::build().header(OPERATION, "DEL")
}

/// Whether a write has failed because of a concurrent write to the same key.
fn is_conflict(error: &PublishError) -> bool {
    if error.kind() == PublishErrorKind::WrongLastSequence {
        return true;
    }
    // A NATS cluster returns this code if the other write is still in flight.
    refusal_of(error).is_some_and(|it| it.error_code() == ErrorCode::STREAM_WRONG_LAST_SEQUENCE_CONSTANT)
}

/// Returns JetStream's error response, if that is why a write has failed.
fn refusal_of(error: &PublishError) -> Option<&jetstream::Error> {
    std::error::Error::source(error)?.downcast_ref::<jetstream::Error>()
}

/// Decodes an entry of the list of pipelines. The message is a pipeline's `Listing`, or marks a deletion.
fn read_slot(message: &StreamMessage) -> Result<Slot, serde_json::Error> {
    let written_micros = (message.time.unix_timestamp_nanos() / 1000) as u64;
    let slot = Slot { written_micros, revision: message.sequence, ..Slot::default() };
    // In a listing, the `OPERATION` header is missing or `PUT`. Any other value marks a deletion.
    let operation = message.headers.get(OPERATION);
    let is_delete_marker = operation.is_some_and(|operation| operation.as_str() != "PUT");
    if is_delete_marker {
        // Earlier releases write an empty payload. Parsing it fails, and the id is then `None`.
        let marker: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
        return Ok(Slot { content: Content::Deleted(marker["id"].as_u64()), ..slot });
    }
    let value: Value = serde_json::from_slice(&message.payload)?;
    // Earlier releases write no `changed_micros`. Then use the time at which NATS stored the message.
    let is_legacy = value["changed_micros"].is_null();
    let mut listing = Listing::deserialize(value)?;
    if is_legacy {
        listing.changed_micros = written_micros;
    }
    Ok(Slot { content: Content::Declared(listing), is_legacy, ..slot })
}

fn tombstone_key(name: &str, id: u64) -> String {
    format!("{TOMBSTONE}{name}/{id}")
}

/// Returns the name and the id in a key that `tombstone_key` has made, or `None` if the key has another form.
fn split_tombstone_key(key: &str) -> Option<(&str, &str)> {
    key.strip_prefix(TOMBSTONE)?.rsplit_once('/')
}
