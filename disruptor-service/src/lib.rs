//! Durable, deterministic services from one [`disruptor!`] declaration.
//!
//! A service writes each call to a log, and then runs the call through the declared stages. After a restart,
//! the service loads its latest snapshot and replays the rest of the log. The guide is
//! `docs/library/services.md`.
//!
//! Each module uses only those below it in this table.
//!
//! | module | contents |
//! |---|---|
//! | [`simulation`] | tests a service on one thread, with virtual time |
//! | `processes` | stages in other processes, with the feature `processes` |
//! | `setup` | the builder, and how services are connected |
//! | `service` | the handle of a running service |
//! | `requests` | the ways in: calls, queries, connections |
//! | `replay` | checks a stored log against this build |
//! | `run` | the threads that recover, feed and supervise the ring, and that write snapshots |
//! | `recovery` | whether a build may run on the stored data, and from which snapshot |
//! | `expansion` | what the code from [`disruptor!`] calls |
//! | `stages` | the wrappers of the user's handlers, and the collector |
//! | `config` | the builder's settings |
//! | `ring` | how entries become slots, and what the stages share with the service's threads |
//! | `calls` | the gate to the log, and who waits for each reply |
//! | `snapshot` | the format and the store of snapshots |
//! | `channels` | messages between services |
//! | `sessions` | sessions, and their private messages |
//! | `handler` | what stateful stages and effects implement and use |
//! | `stored` | the formats of entries, values, outputs and notes |
//! | `base` | declarations, errors, the status and identities |

mod base;
mod calls;
mod channels;
mod config;
mod expansion;
mod handler;
#[cfg(all(feature = "processes", target_os = "linux"))]
mod processes;
mod recovery;
mod replay;
mod requests;
mod ring;
mod run;
mod service;
mod sessions;
mod setup;
pub mod simulation;
mod snapshot;
mod stages;
mod stored;

pub use base::declaration::{Declaration, Keeps, StageInfo, StageKind, Target};
pub use base::error::{CallError, Error};
pub use base::failure::{Failure, FailureKind};
pub use base::identity::Caller;
pub use base::partition::{MAX_PARTITIONS, Partition, PartitionKey};
pub use base::session::{CloseReason, Session, SessionEvent};
pub use base::skip::Skip;
pub use base::status::{
    BuildStatus, ChannelState, ChannelStatus, EffectStatus, HandlerStatus, Phase, SnapshotStatus, Status,
    Warning,
};
pub use calls::pending::{Answer, Pending};
pub use channels::{Receiver, To};
pub use disruptor_engine::{Options, Retention, Start, Stream, WaitStrategy};
pub use disruptor_journal::{BoxError, Decode, Encode, Encoder, FromBytes, Sequence};
pub use disruptor_pipeline::Elsewhere;
pub use handler::context::Context;
pub use handler::follow_up::FollowUp;
pub use handler::isolation::Isolation;
pub use handler::state::State;
#[cfg(all(feature = "processes", target_os = "linux"))]
pub use processes::Query;
pub use replay::{Difference, Replay, StateAt, Verification};
pub use requests::local_session::{Delivery, LocalSession};
pub use requests::request::Request;
pub use service::Service;
pub use sessions::Ending;
pub use setup::builder::Builder;
pub use setup::connect::Channels;
pub use setup::reshard::Workers;
pub use simulation::Simulation;
pub use snapshot::{first_output, first_output_for};
pub use stored::contract::Input;
pub use stored::contract::StoredSchema;
#[doc(hidden)]
pub use stored::decisions::last_acceptance;
pub use stored::entry::is_internal;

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

    pub use crate::base::partition::hash_input;
    pub use crate::calls::clients::{LastReply, SendReplies};
    pub use crate::calls::retry::{Body, RepeatedInput};
    pub use crate::channels::Relay;
    pub use crate::requests::connection::{Connection, Hello};
    pub use crate::ring::lease::RenewLease;
    pub use crate::sessions::{Fate, Message, Resume};
    pub use crate::stored::contract::{Contract, SchemaFn, WriteJson};

    #[cfg(all(feature = "processes", target_os = "linux"))]
    pub use crate::__disruptor_with_services as if_processes;
    pub use crate::__disruptor_with_services as if_services;
    #[cfg(not(all(feature = "processes", target_os = "linux")))]
    pub use disruptor_pipeline::__private::if_services as if_processes;

    /// What the expansions of `stored_as_json!` and its siblings need.
    pub mod codec {
        pub use disruptor_journal::EncodeBuffer;
        pub use disruptor_shape::{Format as ShapeFormat, Mismatch, Shape};
        pub use schemars::JsonSchema;

        pub use crate::stored::codec::{
            Binary, Format, Json, Trace, check_binary, encode, encode_unchecked, ignored_field, save,
        };
        pub use crate::stored::contract::{Codec, Shaped, StoredType};

        /// Finds a state's `on_timer`.
        pub mod timer {
            pub use crate::handler::on_timer::*;
        }
    }

    /// What the expansion of a service needs.
    pub mod service {
        pub use crate::Builder;
        pub use crate::expansion::*;
        #[cfg(all(feature = "processes", target_os = "linux"))]
        pub use crate::processes::{NotShareable, Starter};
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
