//! The types that `disruptor serve` and its clients exchange. The server, `disruptor-client` and the CLI all
//! use these, and both libraries re-export this crate as `api`.
//!
//! - **In Rust**, structs and enums are `#[non_exhaustive]`. Construct a struct with its `new`, or with
//!   [`build!`].
//! - **In a response**, unknown fields are ignored, and an unknown enum value is deserialized as the variant
//!   `Unknown`.
//! - **In a definition**, unknown keys are errors, so that a misspelt key is never ignored.

#![forbid(unsafe_code)]

mod agents;
mod alerts;
pub mod backup;
mod cluster;
mod defaults;
mod definition;
mod display;
mod error;
mod events;
mod groups;
mod history;
mod inputs;
mod secret;
mod services;
mod stages;
mod status;
mod ticket;
mod timestamp;
mod topology;
mod units;
pub mod wire;

pub use agents::*;
pub use alerts::*;
pub use cluster::*;
pub use definition::*;
pub use error::*;
pub use events::*;
pub use groups::*;
pub use history::*;
pub use inputs::*;
pub use secret::*;
pub use services::*;
pub use stages::*;
pub use status::*;
pub use ticket::*;
pub use timestamp::*;
pub use topology::*;
pub use units::*;

/// Constructs a `#[non_exhaustive]` struct with the syntax of a struct literal. Omitted fields come from
/// `..base`, or else from the type's `Default`.
///
/// ```
/// use disruptor_api::{HttpStage, RouteStage, build};
///
/// let route = build!(RouteStage { to: Some("large-orders".into()) });
/// let webhook = build!(HttpStage { batch: 100, ..HttpStage::new("https://example.com/orders") });
/// ```
#[macro_export]
macro_rules! build {
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
    ($type:path { $($field:ident $(: $value:expr)?,)+ ..$base:expr }) => {
        // As in a struct literal, the field values may borrow from `base`.
        match ($($crate::build!(@value $field $($value)?),)+) {
            values => {
                let mut built: $type = $base;
                ($(built.$field,)+) = values;
                built
            }
        }
    };
    ($type:path { $($field:ident $(: $value:expr)?),+ $(,)? }) => {
        $crate::build!($type { $($field $(: $value)?,)+ ..::core::default::Default::default() })
    };
}
