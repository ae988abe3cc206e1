//! Lets replicas of two builds share one simulated log.

use std::any::Any;
use std::sync::{Arc, Mutex};

use disruptor_journal::Sequence;

use super::replica::{Checks, Disk, Found, Replica};
use crate::base::declaration::Declaration;
use crate::base::failure::Failure;
use crate::base::stamp::Stamp;
use crate::calls::gate::Readers;
use crate::channels::ChannelPorts;
use crate::sessions::Sessions;
use crate::setup::builder::Builder;
use crate::snapshot::Snapshot;
use crate::stages::machine::{Machine, Results};
use crate::stored::builds::Build;
use crate::stored::contract::{Codec, INPUT};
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

pub(super) type AnyReplica = Box<Replica<dyn AnyMachine>>;

type Start = dyn Fn(&Disk, Option<&[u8]>) -> Result<AnyReplica, Found>;

/// The build from which a simulation upgrades.
pub(super) struct OldBuild {
    pub(super) start: Box<Start>,
    pub(super) version: u32,
    /// What a leader checks while a voter has this build.
    pub(super) readers: Option<Arc<Readers>>,
}

impl OldBuild {
    pub(super) fn new<D: Declaration, Old: Declaration>(
        new: &Builder<D>,
        old: impl Fn() -> Builder<Old> + 'static,
    ) -> Self {
        let [own, other] = [&new.config, &old().config].map(|it| Build::new::<D>(it.version, &it.contract));
        let codec = new.config.contract.codec(INPUT).unwrap_or(Codec::OWN);
        let readers = Readers::new::<D>(&own.input, codec, [(&"old".to_owned(), &other.input)].into_iter());
        let checks = Checks::new(old);
        let start = move |disk: &Disk, snapshot: Option<&[u8]>| {
            // Only the first leader records its types. The others have them among the recorded ones.
            let replica = checks.start_with(disk, snapshot, 0, disk.manifest.is_none())?;
            Ok(Box::new(Replica { is_old: true, ..replica }) as AnyReplica)
        };
        Self { start: Box::new(start), version: other.version, readers }
    }
}
