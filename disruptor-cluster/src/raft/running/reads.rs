//! Lets concurrent linearizable reads share one confirmation of the leader.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::{Sequence, lock};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::node::Node;
use crate::raft::formats::message::Rpc;
use crate::raft::formats::types::Key;

/// How long reads wait for the round before theirs, which may be stuck on a leader that is gone.
const MAX_WAIT_FOR_ROUND: Duration = Duration::from_millis(50);

/// How long a round waits for the reads of the one before, which may be slow queries.
const MAX_WAIT_FOR_TURNS: Duration = Duration::from_millis(1);

type Read = oneshot::Sender<io::Result<(Sequence, Turn)>>;

/// Delays the next round until a confirmed read is answered. While the server is busy with these reads, more
/// of them can then join that round.
#[derive(Debug)]
pub struct Turn {
    _held: mpsc::Sender<()>,
}

/// The reads that wait for their round. A group has an entry while a task runs its rounds.
#[derive(Default)]
pub(super) struct Reads(Mutex<BTreeMap<Key, Vec<Read>>>);

impl Reads {
    /// Returns the group's committed sequence, from a round that begins after this call. One that is under
    /// way may miss a write that was just answered.
    pub(super) fn join(
        self: &Arc<Self>,
        runtime: &Handle,
        node: &Arc<Node>,
        key: Key,
    ) -> oneshot::Receiver<io::Result<(Sequence, Turn)>> {
        let (read, confirmed) = oneshot::channel();
        match lock(&self.0).entry(key) {
            Entry::Occupied(mut waiting) => waiting.get_mut().push(read),
            Entry::Vacant(entry) => {
                runtime.spawn(Arc::clone(self).run_rounds(Arc::clone(node), entry.key().clone()));
                entry.insert(vec![read]);
            }
        }
        confirmed
    }

    async fn run_rounds(self: Arc<Self>, node: Arc<Node>, key: Key) {
        while let Some(reads) = self.take(&key) {
            let (node, key) = (Arc::clone(&node), key.clone());
            let round = tokio::spawn(async move {
                let committed = node.call_leader(&key, || Rpc::ReadIndex).await;
                let (held, mut turns) = mpsc::channel(1);
                for read in reads {
                    let _ = read.send(match &committed {
                        Ok(sequence) => Ok((*sequence, Turn { _held: held.clone() })),
                        Err(error) => Err(io::Error::other(error.to_string())),
                    });
                }
                drop(held);
                let _ = timeout(MAX_WAIT_FOR_TURNS, turns.recv()).await;
            });
            let _ = timeout(MAX_WAIT_FOR_ROUND, round).await;
        }
    }

    /// Takes the waiting reads. If there are none, the next read starts a new task.
    fn take(&self, key: &Key) -> Option<Vec<Read>> {
        let mut groups = lock(&self.0);
        let reads = std::mem::take(groups.get_mut(key)?);
        if reads.is_empty() {
            groups.remove(key);
            return None;
        }
        Some(reads)
    }
}
