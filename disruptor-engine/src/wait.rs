//! Wait strategies that a configuration can name.

#[cfg(feature = "config")]
use disruptor_runtime::dynamic::{Builder, Publication};
#[cfg(feature = "config")]
use disruptor_runtime::wait::{Blocking, LiteBlocking};
use disruptor_runtime::wait::{BusySpin, Idle, PhasedBackoff, Sleeping, Wait, Yielding};

/// How a thread waits while it has nothing to do. `docs/library/waits.md` compares them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(
    feature = "config",
    derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema),
    serde(rename_all = "snake_case")
)]
pub enum WaitStrategy {
    /// Sleeps until the kernel wakes it. Uses no CPU time while idle.
    #[default]
    Blocking,
    /// As `blocking`, but the sleeping thread pays for the wake-up instead of the publishers.
    LiteBlocking,
    /// Spins, then yields, then sleeps for short times.
    PhasedBackoff,
    /// Sleeps for short times.
    Sleeping,
    /// Yields its core to other threads. Uses a core while idle.
    Yielding,
    /// Never gives its core away. The fastest, if there are more cores than such threads.
    BusySpin,
}

impl WaitStrategy {
    /// Calls this strategy's [`Wait::idle`]. `polls` counts the earlier polls in a row that found nothing.
    #[doc(hidden)]
    #[must_use]
    pub fn idle(self, polls: u32) -> Idle {
        match self {
            // Both blocking strategies park the thread until it is woken, without a timeout.
            Self::Blocking | Self::LiteBlocking => Idle::Park(None),
            Self::PhasedBackoff => <PhasedBackoff>::default().idle(polls),
            Self::Sleeping => Sleeping::default().idle(polls),
            Self::Yielding => Yielding::default().idle(polls),
            Self::BusySpin => BusySpin.idle(polls),
        }
    }

    /// Sets how the stages and producers of a pipeline wait.
    #[cfg(feature = "config")]
    pub(crate) fn apply<E, P>(self, builder: &mut Builder<E, P>)
    where
        E: Send + Sync + 'static,
        P: Publication + 'static,
    {
        match self {
            Self::Blocking => builder.wait(Blocking::default()).producer_wait(Blocking::default()),
            Self::LiteBlocking => {
                builder.wait(LiteBlocking::default()).producer_wait(LiteBlocking::default())
            }
            Self::PhasedBackoff => {
                builder.wait(PhasedBackoff::default()).producer_wait(PhasedBackoff::default())
            }
            Self::Sleeping => builder.wait(Sleeping::default()).producer_wait(Sleeping::default()),
            Self::Yielding => builder.wait(Yielding::default()).producer_wait(Yielding::default()),
            Self::BusySpin => builder.wait(BusySpin).producer_wait(BusySpin),
        };
    }
}

/// Converts to and from the corresponding type of the REST API. That type only exists in builds with the
/// feature `config`.
macro_rules! same_as_api {
    ($($name:ident),*) => {
        #[cfg(feature = "config")]
        impl From<disruptor_api::WaitStrategy> for WaitStrategy {
            fn from(strategy: disruptor_api::WaitStrategy) -> Self {
                match strategy {
                    $(disruptor_api::WaitStrategy::$name => Self::$name,)*
                    _ => Self::default(),
                }
            }
        }

        #[cfg(feature = "config")]
        impl From<WaitStrategy> for disruptor_api::WaitStrategy {
            fn from(strategy: WaitStrategy) -> Self {
                match strategy {
                    $(WaitStrategy::$name => Self::$name,)*
                }
            }
        }
    };
}

same_as_api!(Blocking, LiteBlocking, PhasedBackoff, Sleeping, Yielding, BusySpin);
