//! The server's side of a replicated pipeline.

use std::sync::Arc;

use disruptor_api::Definition;
use disruptor_cluster::replication::Host;
use disruptor_engine::Stream;

use super::describe;
use crate::pipelines::Pipelines;
use crate::util::log;

/// Shows a replicated stream as a pipeline, whose stages run while this server leads it.
pub(super) struct Program {
    pub(super) pipelines: Arc<Pipelines>,
    pub(super) definition: Definition,
    /// Whether the list says that the pipeline has events.
    pub(super) has_events: bool,
    /// The id of the pipeline in the cluster's list.
    pub(super) id: u64,
    /// Why the stream isn't shown.
    pub(super) problem: Option<String>,
    /// Ends with the thread that replicates, after which nothing writes to the directory any more.
    pub(super) _alive: Arc<()>,
}

impl Host for Program {
    fn follow(&mut self, stream: Stream) {
        self.problem = self.pipelines.host(&self.definition, self.id, stream).err().map(|it| describe(&it));
    }

    fn lead(&mut self) {
        if let Some(hosted) = self.pipelines.get(&self.definition.name) {
            hosted.pipeline.resume();
        }
    }

    fn release(&mut self) {
        // Clients should go on seeing why the pipeline isn't there.
        if self.problem.is_none() {
            self.pipelines.release(&self.definition.name);
        }
    }

    fn problem(&self) -> Option<String> {
        self.problem.clone()
    }

    fn expects_events(&self) -> bool {
        self.has_events
    }

    fn log(&mut self, line: &str) {
        log(format_args!("pipeline `{}`: {line}", self.definition.name));
    }
}
