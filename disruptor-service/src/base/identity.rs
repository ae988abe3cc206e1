//! Who has made a call, and how that reaches the stages.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::partition::Partition;
use super::session::{Session, SessionEvent};
use super::sync::lock;

const TOKEN: &str = "token:";
const USER: &str = "user:";
const SERVICE: &str = "service:";
/// Only a log has this prefix. Each partition of a sender needs its own position in the receiver.
const PARTITION: &str = "partition:";

/// The regular expression in the JSON schema of a `Caller`.
const PATTERN: &str = "^(token|user|service):";

/// The verified identity of a caller. It is displayed and serialized as `token:NAME`, `user:NAME` or
/// `service:NAME`, so a user can't pass for a token by choosing its name. Cloning it doesn't allocate.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Caller(Arc<str>);

impl Caller {
    /// The holder of the server's token with this name.
    #[must_use]
    pub fn token(name: &str) -> Self {
        Self([TOKEN, name].concat().into())
    }

    /// An end user: the subject of a ticket, or a client that your own gateway has authenticated.
    #[must_use]
    pub fn user(name: &str) -> Self {
        Self([USER, name].concat().into())
    }

    /// The service with this name, which has sent a [message](crate::To).
    ///
    /// Only messages have such a caller. If you name a service as the caller of an ordinary call, the stages
    /// see that call without a caller.
    #[must_use]
    pub fn service(name: &str) -> Self {
        Self([SERVICE, name].concat().into())
    }

    /// Returns the name without its prefix. A token, a user and a service can have the same name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.0.split_once(':').expect("a caller has a prefix").1
    }

    /// Returns true for another service.
    #[must_use]
    pub fn is_service(&self) -> bool {
        self.0.starts_with(SERVICE)
    }

    /// Returns true for an end user.
    #[must_use]
    pub fn is_user(&self) -> bool {
        self.0.starts_with(USER)
    }

    /// Returns the name with its prefix.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns true if the text names a token or a user, rather than a service.
    pub(crate) fn is_of_client(text: &str) -> bool {
        text.starts_with(TOKEN) || text.starts_with(USER)
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let is_valid = Self::is_of_client(text) || text.starts_with(SERVICE) || text.starts_with(PARTITION);
        is_valid.then(|| Self(text.into()))
    }

    /// Returns how a receiver's log names the sender of a message.
    pub(crate) fn sender(service: &str, partition: Option<Partition>) -> Self {
        partition
            .map_or_else(|| Self::service(service), |it| Self([PARTITION, &it.name(service)].concat().into()))
    }

    /// Returns the caller that the stages see, to which all partitions of a sender are one service.
    pub(crate) fn of_entry(text: &str) -> Option<Self> {
        match text.strip_prefix(PARTITION) {
            Some(partition) => Some(Self::service(partition.rsplit_once('-')?.0)),
            None => Self::parse(text),
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Serialize for Caller {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Caller {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(&String::deserialize(deserializer)?)
            .ok_or_else(|| serde::de::Error::custom("a caller begins with `token:`, `user:` or `service:`"))
    }
}

impl JsonSchema for Caller {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Caller".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"type": "string", "pattern": PATTERN})
    }
}

/// Whom an entry of the log concerns: its caller, its session, and any opening or closing of that session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) caller: Option<Caller>,
    pub(crate) session: Option<Session>,
    /// Present if the entry opens or closes the session.
    pub(crate) event: Option<SessionEvent>,
}

/// The identities of the slots in the ring. A slot holds only an index into this list, so the identity is
/// read only if a stage asks for it.
#[derive(Debug, Default)]
pub(crate) struct Identities {
    /// Each slot adds at most one identity, so no slot refers to one that is older than a whole ring.
    capacity: usize,
    recent: Mutex<Recent>,
    added: Condvar,
}

#[derive(Debug, Default)]
struct Recent {
    /// The index of the oldest identity in `identities`. Indexes count all identities that were ever added.
    first: u64,
    identities: VecDeque<Identity>,
    is_closed: bool,
    waiters: usize,
}

impl Identities {
    pub(crate) fn new(ring_slots: usize) -> Self {
        Self { capacity: ring_slots + 1, ..Self::default() }
    }

    /// Adds an identity, and returns its index, for a slot of the ring to store.
    pub(crate) fn push(&self, identity: Identity) -> u64 {
        let mut recent = lock(&self.recent);
        if recent.identities.len() == self.capacity {
            // `capacity` exceeds the ring's size, so no slot still refers to the oldest identity.
            recent.identities.pop_front();
            recent.first += 1;
        }
        let index = recent.first + recent.identities.len() as u64;
        recent.identities.push_back(identity);
        if recent.waiters > 0 {
            self.added.notify_all();
        }
        index
    }

    /// Calls `read` with the identity at `index`, which comes from a slot of the ring. Waits if that identity
    /// hasn't arrived yet. That can happen to a stage in a separate process, which gets the identities
    /// through a socket.
    ///
    /// # Panics
    /// Panics if the identity will never arrive, so that no handler continues with a wrong caller.
    pub(crate) fn read<T>(&self, index: u64, read: impl FnOnce(&Identity) -> T) -> T {
        let mut recent = lock(&self.recent);
        loop {
            let offset = index.checked_sub(recent.first).expect("the slot is in the ring");
            if let Some(identity) = recent.identities.get(offset as usize) {
                return read(identity);
            }
            assert!(!recent.is_closed, "the process with the log is gone");
            recent.waiters += 1;
            recent = self.added.wait(recent).unwrap_or_else(PoisonError::into_inner);
            recent.waiters -= 1;
        }
    }

    /// Says that no further identity will arrive, so that no reader waits forever.
    #[cfg(all(feature = "processes", target_os = "linux"))]
    pub(crate) fn close(&self) {
        lock(&self.recent).is_closed = true;
        self.added.notify_all();
    }
}
