//! Durable, deterministic services from one [`disruptor!`] declaration.
//!
//! A service writes each call to a log, and then runs the call through the declared stages. After a restart,
//! the service loads its latest snapshot and replays the rest of the log. The guide is
//! `docs/library/services.md`.
//!
//! | modules | contents |
//! |---|---|
//! | `builder`, `service`, `request`, `pending`, `status` | what programs call |
//! | `state`, `context`, `timers` | what a stage with state implements and uses |
//! | `declaration`, `expansion`, `wiring`, `slot`, `stages`, `ports` | how the declared stages connect to the service |
//! | `entry`, `sequencer`, `decisions`, `snapshot` | what is stored, and how it becomes slots and states |
//! | `gate` | admits calls to the log, and remembers who waits for each reply |
//! | `collector`, `replies`, `hashes`, `outputs` | the last stage, which delivers replies and outputs |
//! | `run`, `shared` | the threads that recover, feed and supervise the ring |
//! | `isolation`, `abort` | handlers that crash the process |
//! | [`simulation`], `replay`, `machine` | the same stages on one thread, for tests and for checking a stored log |
//! | `places`, `link`, `processes` | stages in other processes, with the feature `processes` |

mod abort;
mod builder;
mod collector;
mod config;
mod context;
mod decisions;
mod declaration;
mod entry;
mod error;
mod expansion;
mod failure;
mod fields;
mod gate;
mod hashes;
mod isolation;
mod json;
#[cfg(all(feature = "processes", target_os = "linux"))]
mod link;
mod machine;
mod outputs;
mod pending;
mod places;
mod ports;
#[cfg(all(feature = "processes", target_os = "linux"))]
mod processes;
mod replay;
mod replies;
mod request;
mod run;
mod sequencer;
mod service;
mod shared;
pub mod simulation;
mod slot;
mod snapshot;
mod stages;
mod state;
mod status;
mod sync;
mod timers;
mod wiring;

pub use builder::Builder;
pub use context::Context;
pub use decisions::Skip;
pub use declaration::{Declaration, Keeps, StageInfo, StageKind};
pub use disruptor_engine::{Options, Retention, Start, Stream};
pub use disruptor_journal::{BoxError, Decode, Encode, Encoder, Sequence};
pub use disruptor_pipeline::Elsewhere;
pub use entry::is_internal;
pub use error::{CallError, Error};
pub use failure::{Failure, FailureKind};
pub use isolation::Isolation;
pub use pending::{Answer, Pending};
#[cfg(all(feature = "processes", target_os = "linux"))]
pub use processes::Query;
pub use replay::{Difference, Replay, StateAt, Verification};
pub use request::Request;
pub use service::Service;
pub use simulation::Simulation;
pub use snapshot::{first_output, first_output_for};
pub use state::State;
pub use status::{Phase, SnapshotStatus, Status};

/// Declares a service or a pipeline. `docs/reference/language.md` describes the language.
#[macro_export]
macro_rules! disruptor {
    ($($declaration:tt)*) => {
        $crate::__private::declare! { unsafe [$crate] $($declaration)* }
    };
}

/// Used by the expansions of this crate's macros. Not for direct use.
#[doc(hidden)]
pub mod __private {
    pub use disruptor_pipeline::__private::*;

    pub use crate::json::{from_json, to_json};

    #[cfg(all(feature = "processes", target_os = "linux"))]
    pub use crate::__disruptor_with_services as if_processes;
    pub use crate::__disruptor_with_services as if_services;
    #[cfg(not(all(feature = "processes", target_os = "linux")))]
    pub use disruptor_pipeline::__private::if_services as if_processes;

    /// What the expansion of a service needs.
    pub mod service {
        pub use crate::expansion::*;
    }
}

/// Compiles the examples in these documentation pages.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../../docs/library/services.md")]
    struct Services;
    #[doc = include_str!("../../docs/library/testing-services.md")]
    struct Testing;
}
