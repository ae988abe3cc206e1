//! Placeholders for the async methods. Without the `async` feature, calling one gives a compiler error that
//! names the feature.

use super::{Producer, ProducerTypes};
use crate::feature::FeatureAsync;

impl<Types: ProducerTypes> Producer<Types>
where
    Self: FeatureAsync,
{
    #[doc(hidden)]
    pub fn publish_async<X>(&mut self, _: X) {}

    #[doc(hidden)]
    pub fn publish_batch_async<X>(&mut self, _: usize, _: X) {}
}
