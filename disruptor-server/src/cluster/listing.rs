//! Converts between a pipeline's definition and its text in the cluster's list of pipelines.

use disruptor_api::{Definition, Problem};
use disruptor_cluster::Listing;
use disruptor_engine::config::{ConfigError, Document};

use crate::pipelines::Refusal;

/// Parses the definition in an entry of the list. Fails if this release can't read it.
pub(super) fn definition_of(listing: &Listing) -> Result<Definition, Vec<Problem>> {
    // The text has no file name, so its format is detected from the content.
    Document::parse("", listing.definition.as_bytes()).map_err(ConfigError::into_syntax_problems)?.read()
}

/// Returns the text that the list stores: JSON, with the secrets unmasked. Definitions are compared by this
/// text.
pub(super) fn text_for_list(definition: &Definition) -> Result<String, Refusal> {
    crate::stages::to_stored(definition).map_err(|error| vec![Problem::new(error.to_string())].into())
}
