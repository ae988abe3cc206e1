//! Durable, deterministic services from one [`disruptor!`] declaration.
//!
//! A service writes each call to a log, and then runs the call through the declared stages. After a restart,
//! the service loads its latest snapshot and replays the rest of the log. The guide is
//! `docs/library/services.md`.
//!
//! | modules | contents |
//! |---|---|
//! | `builder`, `service`, `request`, `pending`, `status` | what programs call |
//! | `state`, `context`, `timers`, `follow_up` | what stateful stages and effects implement and use |
//! | `declaration`, `expansion`, `wiring`, `slot`, `stages`, `ports` | how the declared stages connect to the service |
//! | `entry`, `cursor`, `sequencer`, `decisions`, `snapshot` | what is stored, and how it becomes slots and states |
//! | `manifest`, `source`, `startup`, `plan`, `watch`, `reshard` | whether a build may run on the stored data, and how it changes that data |
//! | `queries` | how queries reach the states |
//! | `codec` | the stored formats, and the check that a value reads back the same |
//! | `gate`, `callers` | admit calls to the log, and remember who waits for each reply |
//! | `clients` | numbered calls over a connection, and the replies that their clients haven't acknowledged |
//! | `identity`, `session`, `sessions`, `local_session` | who calls, and the sessions with their private messages |
//! | `channels`, `position`, `couriers`, `connect` | messages between services |
//! | `contract`, `schemas` | the schemas of the types, and whether a build can read the stored ones |
//! | `retry` | recognises a retry whose bytes differ from those of the first call |
//! | `collector`, `replies`, `hashes`, `outputs` | the last stage, which delivers replies and outputs |
//! | `run`, `shared`, `side_run`, `threads` | the threads that recover, feed and supervise the ring |
//! | `isolation`, `abort` | handlers that crash the process |
//! | [`simulation`], `replay`, `machine` | the same stages on one thread, for tests and for checking a stored log |
//! | `places`, `link`, `processes` | stages in other processes, with the feature `processes` |

mod abort;
mod builder;
mod callers;
mod channels;
mod clients;
mod codec;
mod collector;
mod config;
mod connect;
mod connection;
mod context;
mod contract;
mod couriers;
mod cursor;
mod decisions;
mod declaration;
mod effect_names;
mod entry;
mod error;
mod expansion;
mod failure;
mod follow_up;
mod gate;
mod hashes;
mod identity;
mod isolation;
mod limits;
#[cfg(all(feature = "processes", target_os = "linux"))]
mod link;
mod local_session;
mod machine;
mod manifest;
mod on_timer;
mod outputs;
mod pending;
mod placement;
mod places;
mod plan;
mod ports;
mod position;
#[cfg(all(feature = "processes", target_os = "linux"))]
mod processes;
mod queries;
mod replay;
mod replies;
mod request;
mod reshard;
mod retry;
mod run;
mod schemas;
mod sequencer;
mod service;
mod session;
mod sessions;
mod shared;
mod side_run;
pub mod simulation;
mod slot;
mod snapshot;
mod source;
mod stages;
mod startup;
mod state;
mod status;
mod stopwatch;
mod sync;
mod threads;
mod timers;
mod watch;
mod wiring;

pub use builder::Builder;
pub use channels::{Receiver, To};
pub use connect::Channels;
pub use context::Context;
pub use contract::StoredSchema;
pub use decisions::Skip;
pub use declaration::{Declaration, Keeps, StageInfo, StageKind, Target};
pub use disruptor_engine::{Options, Retention, Start, Stream, WaitStrategy};
pub use disruptor_journal::{BoxError, Decode, Encode, Encoder, FromBytes, Sequence};
pub use disruptor_pipeline::Elsewhere;
pub use entry::is_internal;
pub use error::{CallError, Error};
pub use failure::{Failure, FailureKind};
pub use follow_up::FollowUp;
pub use identity::Caller;
pub use isolation::Isolation;
pub use local_session::{Delivery, LocalSession};
pub use pending::{Answer, Pending};
#[cfg(all(feature = "processes", target_os = "linux"))]
pub use processes::Query;
pub use replay::{Difference, Replay, StateAt, Verification};
pub use request::Request;
pub use reshard::Workers;
pub use service::Service;
pub use session::{CloseReason, Session, SessionEvent};
pub use sessions::Ending;
pub use simulation::Simulation;
pub use snapshot::{first_output, first_output_for};
pub use state::State;
pub use status::{
    ChannelState, ChannelStatus, EffectStatus, HandlerStatus, Phase, SnapshotStatus, Status, Warning,
};

// The expansion of a named pipeline finds this in the crate whose macro was called.
#[doc(hidden)]
pub use disruptor_pipeline::Running;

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

    pub use crate::channels::Relay;
    pub use crate::clients::LastReply;
    pub use crate::connection::{Connection, Hello};
    pub use crate::contract::{Contract, SchemaFn, WriteJson};
    pub use crate::retry::{Body, RepeatedInput};
    pub use crate::sessions::{Fate, Message, Resume};

    #[cfg(all(feature = "processes", target_os = "linux"))]
    pub use crate::__disruptor_with_services as if_processes;
    pub use crate::__disruptor_with_services as if_services;
    #[cfg(not(all(feature = "processes", target_os = "linux")))]
    pub use disruptor_pipeline::__private::if_services as if_processes;

    /// What the expansions of `stored_as_json!` and its siblings need.
    pub mod codec {
        pub use disruptor_journal::EncodeBuffer;
        pub use schemars::JsonSchema;

        pub use crate::codec::{Binary, Format, Json, Trace, encode, encode_unchecked, save};
        pub use crate::contract::{Direction, Layout, StoredType};

        /// Finds a state's `on_timer`.
        pub mod timer {
            pub use crate::on_timer::*;
        }
    }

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
    #[doc = include_str!("../../docs/library/sessions.md")]
    struct Sessions;
    #[doc = include_str!("../../docs/library/contract.md")]
    struct Contract;
    #[doc = include_str!("../../docs/library/channels.md")]
    struct Channels;
}
