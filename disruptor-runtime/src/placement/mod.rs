//! Decides where threads run: which cores the machine has, which of them to use, and how to request them.

pub mod background;
mod choice;
mod list;
mod machine;
mod own;
mod pages;
mod system;
mod taken;
mod threads;

use choice::{choose, within_quota};
use machine::Machine;
pub(crate) use machine::cores;
pub use own::{PlaceError, ThreadPlace};
pub(crate) use pages::HugePages;
use system::{Allowed, PINS, current_core, make_real_time, mask, pin, set_mask};
pub(crate) use threads::{
    Cores, Placed, Placement, SystemSettings, adopt_cores, choose_cores, unpin_if_unsupported,
    warn_if_caller_is_pinned,
};

/// The valid real-time priorities on Linux.
pub(crate) const PRIORITIES: std::ops::RangeInclusive<u8> = 1..=99;

/// The valid stack sizes of a stage's thread, in bytes. The minimum is enough to run a small handler and to
/// report a panic in it.
pub(crate) const STACK_SIZES: std::ops::RangeInclusive<usize> = 64 << 10..=1 << 40;
