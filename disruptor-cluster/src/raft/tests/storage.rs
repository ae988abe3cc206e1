//! Runs openraft's test suite on our log and state machine.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tokio::runtime::Handle;

use super::super::log::Log;
use super::super::machine::Machine;
use super::super::node::Node;
use super::super::store::{Repair, Site, Store};
use super::super::types::Types;
use super::machines::Network;
use super::servers::{options, settings};

struct Builder(Arc<Node>);

type Guard = (Store, tempfile::TempDir);

impl StoreBuilder<Types, Log, Machine, Guard> for Builder {
    async fn build(&self) -> Result<(Guard, Log, Machine), StorageError<Types>> {
        let directory = tempfile::tempdir().expect("created");
        let site = Site {
            node: Arc::clone(&self.0),
            key: super::super::Key::new("stream", 1),
            directory: directory.path().join("stream"),
            options: options(),
            gives_up_until: Default::default(),
        };
        let store = site.open(Repair::Nothing, &mut drop).expect("opened");
        let machine = store.machine.clone();
        Ok(((store, directory), machine.log.clone(), machine))
    }
}

#[tokio::test(start_paused = true)]
async fn the_storage_passes_the_suite_of_openraft() {
    let directory = tempfile::tempdir().expect("created");
    let machine = Arc::<Network>::default().boot("a", 0);
    let (node, _list) =
        Node::start(settings("a", &["b"], directory.path()), machine, Handle::current()).expect("started");
    Suite::test_all(Builder(node)).await.expect("passed");
}
