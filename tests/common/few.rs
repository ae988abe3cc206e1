//! Maps all wait strategies to a few types, to reduce the compile time of tests with large pipelines.

use disruptor_pipeline::wait::{
    Blocking, BusySpin, Idle, LiteBlocking, PhasedBackoff, Sleeping, SpinHint, TimeoutBlocking, Wait,
    Yielding,
};

/// Maps a wait strategy to one of a few types, because the compiler instantiates the whole pipeline for each
/// type. The type determines whether and how a stage parks. All other behavior is chosen at run time.
pub(crate) trait FewTypes {
    type Wait: Wait + Clone;
    fn into_few_types(self) -> Self::Wait;
}

macro_rules! combined_wait {
    ($combined:ident, blocks: $blocks:literal: $($name:ident($wait:ty))*) => {
        #[derive(Clone)]
        pub(crate) enum $combined {
            $($name($wait),)*
        }

        impl Wait for $combined {
            const BLOCKS: bool = $blocks;

            fn idle(&mut self, polls: u32) -> Idle {
                match self {
                    $(Self::$name(wait) => wait.idle(polls),)*
                }
            }
        }

        $(impl FewTypes for $wait {
            type Wait = $combined;

            fn into_few_types(self) -> $combined {
                $combined::$name(self)
            }
        })*
    };
}

combined_wait!(
    NonParking, blocks: false:
    Busy(BusySpin) Hint(SpinHint) Yielding(Yielding) Sleeping(Sleeping) Backoff(PhasedBackoff)
);
combined_wait!(
    Parking, blocks: true:
    Blocking(Blocking) Timeout(TimeoutBlocking) Backoff(PhasedBackoff<Blocking>)
);

impl FewTypes for LiteBlocking {
    type Wait = Self;

    fn into_few_types(self) -> Self {
        self
    }
}
