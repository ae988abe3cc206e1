//! The reasons for which a stage's loop ends.

use super::Failed;

/// Why a stage handles no more events.
pub(super) enum Stopped {
    Drained,
    Halted,
    Failed(Failed),
}
