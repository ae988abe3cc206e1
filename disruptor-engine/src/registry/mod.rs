//! All named consumers of a stream, with their positions, outcomes and order.
//!
//! | job | modules |
//! |---|---|
//! | the consumers in memory | `consumers`, `named`, `order`, `counts` |
//! | their files | `layout`, `file`, `record`, `outcome`, `alternating`, `fence` |
//! | damage | `inspect`, `repair` |
//! | reading from another process | `stored` |

mod alternating;
mod consumers;
mod counts;
mod fence;
mod file;
pub(crate) mod inspect;
mod layout;
mod named;
mod order;
pub(crate) mod outcome;
mod record;
mod repair;
mod stored;

pub use consumers::ConsumerInfo;
pub(crate) use consumers::Consumers;
pub use counts::Counts;
pub use fence::fence_off;
pub use layout::HOLD_PREFIX;
pub(crate) use layout::{CHANGES_PREFIX, GROUP_PREFIX, NOTE_PREFIX, is_portable_name};
pub(crate) use named::Named;
pub use outcome::Outcome;
pub(crate) use stored::{read_note, read_positions};
