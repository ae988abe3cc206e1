//! Keeps an input out of the log unless it belongs there, and every voter reads it as the same value.

use std::borrow::Cow;
use std::sync::Arc;

use disruptor_shape::{Mismatch, Shape, ignored_field};

use super::Refusals;
use crate::base::declaration::{Declaration, HashStored};
use crate::base::error::CallError;
use crate::base::partition::{Partition, hash_stored, of_message};
use crate::stored::codec::is_same_input;
use crate::stored::contract::{Codec, INPUT, Input, StoredType};

pub(crate) struct Readers {
    refused: Refusals,
    own: StoredType,
    /// The voters whose input type differs from this build's.
    others: Vec<(String, StoredType)>,
    codec: Codec,
    is_same_input: fn(&[u8], &[u8]) -> bool,
    partition: Option<Partition>,
    hash: HashStored,
}

impl Readers {
    /// Returns `None` if no input needs a check.
    pub(crate) fn new<'a, D: Declaration>(
        own: &StoredType,
        codec: Codec,
        voters: impl Iterator<Item = (&'a String, &'a StoredType)>,
        refused: Refusals,
        partition: Option<Partition>,
    ) -> Option<Arc<Self>> {
        let differing = voters.filter(|(_, input)| *input != own);
        let others: Vec<_> = differing.map(|(name, input)| (name.clone(), input.clone())).collect();
        let is_needed = !others.is_empty()
            || !refused.is_empty()
            || partition.is_some()
            || matches!(own, StoredType::Input(_));
        is_needed.then(|| {
            let is_same_input = is_same_input::<D>;
            Arc::new(Self {
                refused,
                own: own.clone(),
                others,
                codec,
                is_same_input,
                partition,
                hash: hash_stored::<D>,
            })
        })
    }

    /// Fails unless a message from another service belongs in this log, and every voter reads it.
    pub(crate) fn admit_message(&self, message: &[u8]) -> Result<(), String> {
        if let Some(own) = self.partition {
            check_partition(own, of_message(self.hash, message, own.count))?;
        }
        self.admit(message).map(drop)
    }

    /// Like [`admit`](Self::admit), and refuses what only services may send, and what was just refused.
    pub(crate) fn admit_call<'a>(
        &self,
        caller: Option<&str>,
        input: &'a [u8],
    ) -> Result<Cow<'a, [u8]>, CallError> {
        if let (StoredType::Input(_), Input::Message(_)) = (&self.own, Input::split(input)) {
            let reason = "only a service can send a message: send it through a channel".to_owned();
            return Err(CallError::Invalid { reason });
        }
        if let Some(own) = self.partition {
            let checked =
                (self.hash)(input).and_then(|hash| check_partition(own, Partition::of(hash, own.count)));
            checked.map_err(|reason| CallError::Invalid { reason })?;
        }
        let input = self.admit(input).map_err(|reason| CallError::Invalid { reason })?;
        self.refused.obstacle(caller, &input).map_or(Ok(input), |reason| Err(CallError::Invalid { reason }))
    }

    /// Returns the bytes to log. They lack the fields that a voter doesn't know, if those have their
    /// defaults.
    pub(crate) fn admit<'a>(&self, input: &'a [u8]) -> Result<Cow<'a, [u8]>, String> {
        let mut input = Cow::Borrowed(input);
        for (voter, theirs) in &self.others {
            let refuse = |mismatch: Mismatch| {
                format!(
                    "the server `{voter}` was last seen with another build, for which {}: send this call \
                     once all servers run the same build",
                    mismatch.of(INPUT)
                )
            };
            if let Some(trimmed) = self.fit(&input, &self.own, theirs).map_err(refuse)? {
                input = Cow::Owned(trimmed);
            }
        }
        Ok(input)
    }

    /// Returns other bytes for the same input, if `theirs` needs them.
    fn fit(&self, input: &[u8], own: &StoredType, theirs: &StoredType) -> Result<Option<Vec<u8>>, Mismatch> {
        let (prefix, value) = Input::prefix_and_value(input);
        let part = usize::from(!prefix.is_empty());
        match (own, theirs) {
            _ if own == theirs => Ok(None),
            (StoredType::Input(own), StoredType::Input(theirs)) => self.fit(input, &own[part], &theirs[part]),
            (StoredType::Input(_), _) if !prefix.is_empty() => Err(unknown(".Message".to_owned())),
            (StoredType::Input(own), _) => self.fit(input, &own[0], theirs),
            (_, StoredType::Input(theirs)) => self.fit(input, own, &theirs[0]),
            (StoredType::Json(own), StoredType::Json(theirs)) => {
                let trimmed = theirs.trim(value, own)?;
                let whole = [prefix, &trimmed].concat();
                if (self.is_same_input)(input, &whole) {
                    Ok(Some(whole))
                } else {
                    Err(lost(own, value, &trimmed))
                }
            }
            (StoredType::Binary(_), StoredType::Binary(theirs)) => {
                (self.codec.check_binary)(input, theirs).map(|()| None)
            }
            // Each build parses such an input itself, so both must see the same fields.
            (StoredType::Raw(own), StoredType::Raw(theirs)) => {
                match (own.trim(input, own), theirs.trim(input, own)) {
                    (Ok(ours), Ok(their)) if ours != their => {
                        Err(if ours.len() > their.len() { lost(own, &ours, &their) } else { differs() })
                    }
                    (Ok(_), Err(mismatch)) => Err(mismatch),
                    (Err(_), Ok(_)) => Err(differs()),
                    _ => Ok(None),
                }
            }
            // The user has confirmed that the other codec reads these bytes.
            _ => Ok(None),
        }
    }
}

fn check_partition(own: Partition, of_key: Partition) -> Result<(), String> {
    if of_key == own {
        return Ok(());
    }
    Err(format!(
        "the input's key belongs to partition {}, but it was sent to partition {}: send it with the key that \
         the service's `partition` returns",
        of_key.index, own.index
    ))
}

fn unknown(path: String) -> Mismatch {
    Mismatch { path, reason: "is unknown".to_owned() }
}

fn differs() -> Mismatch {
    Mismatch { path: String::new(), reason: "has fields or variants that this build doesn't know".to_owned() }
}

/// Names a field that is set in `json`, and that `trimmed` lacks.
fn lost(own: &Shape, json: &[u8], trimmed: &[u8]) -> Mismatch {
    let is_unset = |name: &str, value: &str| {
        own.fields().any(|it| it.names.iter().any(|own| own == name) && it.default.as_deref() == Some(value))
    };
    unknown(ignored_field(json, trimmed, &|_| true, &is_unset).unwrap_or_default())
}
