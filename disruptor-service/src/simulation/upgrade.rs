//! Lets replicas of two builds share one simulated log.

use std::any::Any;
use std::sync::{Arc, Mutex};

use disruptor_journal::Sequence;

use crate::base::declaration::Declaration;
use crate::base::failure::Failure;
use crate::base::stamp::Stamp;
use crate::channels::ChannelPorts;
use crate::sessions::Sessions;
use crate::snapshot::Snapshot;
use crate::stages::machine::{Machine, Results};
use crate::stored::entry::{Entry, Origin, OwnCall};
use crate::stored::manifest::Manifest;
use crate::stored::timers::Due;

macro_rules! any_machine {
    ($(fn $name:ident(self: $receiver:ty $(, $argument:ident: $type:ty)*) -> $result:ty;)*) => {
        /// A [`Machine`] of either build.
        pub(super) trait AnyMachine: Any {
            fn manifest(&self) -> &Manifest;
            $(fn $name(self: $receiver $(, $argument: $type)*) -> $result;)*
        }

        impl<D: Declaration> AnyMachine for Machine<D> {
            fn manifest(&self) -> &Manifest {
                &self.manifest
            }

            $(fn $name(self: $receiver $(, $argument: $type)*) -> $result {
                Machine::$name(self $(, $argument)*)
            })*
        }
    };
}

any_machine! {
    fn next_sequence(self: &Self) -> Sequence;
    fn apply(self: &mut Self, stamp: Stamp, entry: Entry<'_>) -> Result<Results, Failure>;
    fn snapshot(self: &mut Self) -> Result<Snapshot, Failure>;
    fn lead(self: &Self) -> ();
    fn sessions(self: &Self) -> &Arc<Mutex<Sessions>>;
    fn channels(self: &Self) -> &ChannelPorts;
    fn due(self: &Self) -> Due;
    fn due_calls(self: &mut Self, now: u64, max_calls: usize) -> Result<Vec<OwnCall>, Failure>;
    fn take_follow_ups(self: &Self) -> Vec<(Origin, Vec<u8>)>;
}
