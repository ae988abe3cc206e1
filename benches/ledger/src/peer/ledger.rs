//! The ledger of `examples/ledger`, written for `uc_service`. This file is the user code of the peer.

use std::collections::BTreeMap;
use std::path::Path;

use compact_str::CompactString;
use serde::{Deserialize, Serialize};
use uc_service::{
    ApplyCtx, Service, ServiceBuilder, ServiceConfig, ServiceError, SessionConfig, Sessioned, SnapshotError,
    StateMachine, WholeStateSnapshot,
};

#[derive(Serialize, Deserialize)]
pub(super) struct Transfer {
    pub(super) from: CompactString,
    pub(super) to: CompactString,
    pub(super) amount: u64,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Ledger {
    balances: BTreeMap<CompactString, i128>,
    last_applied: Option<u64>,
}

impl StateMachine for Ledger {
    const NAME: &'static str = "ledger";

    type Command = Transfer;
    type Response = bool;
    type Query = String;
    type QueryResponse = i128;

    fn apply(&mut self, context: &mut ApplyCtx, Transfer { from, to, amount }: Transfer) -> bool {
        self.last_applied = Some(context.position);
        let is_covered = from == "bank" || self.balances.get(&from).copied().unwrap_or(0) >= amount.into();
        if is_covered {
            *self.balances.entry(from).or_default() -= i128::from(amount);
            *self.balances.entry(to).or_default() += i128::from(amount);
        }
        is_covered
    }

    fn query(&self, account: String) -> i128 {
        self.balances.get(account.as_str()).copied().unwrap_or(0)
    }

    fn last_applied(&self) -> Option<u64> {
        self.last_applied
    }
}

impl WholeStateSnapshot for Ledger {
    fn encode_state(&self) -> Result<Vec<u8>, SnapshotError> {
        serde_json::to_vec(self).map_err(|error| SnapshotError::Codec(error.to_string()))
    }

    fn decode_state(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        *self = serde_json::from_slice(bytes).map_err(|error| SnapshotError::Codec(error.to_string()))?;
        Ok(())
    }
}

pub(super) fn start(directory: &Path) -> Result<Service<Sessioned<Ledger>>, ServiceError> {
    let ledger = Sessioned::new(Ledger::default(), SessionConfig::default());
    ServiceBuilder::new(ServiceConfig::new(directory, "ledger"), ledger).start()
}
