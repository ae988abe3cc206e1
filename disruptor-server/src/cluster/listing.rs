//! Converts between a pipeline's definition and its text in the cluster's list.

use disruptor_api::{Definition, Problem};
use disruptor_cluster::Listing;
use disruptor_engine::config::{ConfigError, Document};

use crate::pipelines::Refusal;

/// Fails if this release can't read the definition.
pub(super) fn definition_of(listing: &Listing) -> Result<Definition, Vec<Problem>> {
    Document::parse("", listing.definition.as_bytes()).map_err(ConfigError::into_syntax_problems)?.read()
}

/// Returns the text that the list stores. Definitions are compared by this text.
pub(super) fn stored(definition: &Definition) -> Result<String, Refusal> {
    crate::stages::to_stored(definition).map_err(|error| vec![Problem::new(error.to_string())].into())
}
