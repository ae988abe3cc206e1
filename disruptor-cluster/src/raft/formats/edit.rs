//! The events of the list of pipelines, which are encoded as JSON.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::types::{HistoryId, Key, Member, ReplicaId};
use crate::listing::Listing;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Edit {
    /// Counts only if the name's slot still has this revision.
    Put {
        name: String,
        listing: Listing,
        revision: u64,
    },
    Delete {
        name: String,
        id: u64,
    },
    /// Only the first one for a group counts.
    Found {
        group: Key,
        founding: Founding,
    },
    RemoteStandby {
        node: String,
        is_standby: bool,
    },
}

/// How a group begins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Founding {
    pub(crate) history: HistoryId,
    pub(crate) voters: BTreeMap<ReplicaId, Member>,
}
