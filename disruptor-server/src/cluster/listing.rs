//! Converts between a pipeline's definition and its text in the cluster's list of pipelines.

use disruptor_api::{Definition, Problem};
use disruptor_cluster::Listing;

use crate::pipelines::Result;

/// Parses the definition in an entry of the list. Fails if this release can't read it.
pub(super) fn definition_of(listing: &Listing) -> Result<Definition, Vec<Problem>> {
    crate::stages::from_stored("", listing.definition.as_bytes())
}

/// Returns the text that the list stores: JSON, with the secrets unmasked. Definitions are compared by this
/// text.
pub(super) fn text_for_list(definition: &Definition) -> Result<String> {
    crate::stages::to_stored(definition).map_err(|error| vec![Problem::new(error.to_string())].into())
}
