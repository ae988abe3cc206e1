//! A sequencer that you can curl.
//!
//! The server provides durable event streams and pipelines to clients in any language. Every event gets a
//! position in a total order, is on disk when it is acknowledged, and can be read again from any sequence.
//!
//! ```no_run
//! use disruptor_server::Server;
//!
//! fn main() -> Result<(), disruptor_server::Error> {
//!     Server::builder().bind("127.0.0.1:8080").data("data").run()
//! }
//! ```

// Modules that need `unsafe`, such as `memory::allocator`, opt out of this lint explicitly.
#![deny(unsafe_code)]

mod app;
mod arguments;
mod auth;
mod backup;
mod builder;
mod clients;
mod cluster;
mod config;
mod content;
mod error;
mod http;
mod init;
mod inlet;
mod inputs;
mod letters;
mod lines;
mod local;
mod memory;
mod observe;
mod outgoing;
mod peers;
pub mod pipeline;
mod pipelines;
mod server;
mod services;
mod settings;
mod signals;
mod stages;
mod status;
mod tickets;
mod tls;
mod traces;
mod util;

pub use arguments::Arguments;
pub use auth::{Role, Token};
pub use backup::DataDirectory;
pub use builder::Builder;
#[doc(hidden)]
pub use config::translate_badbatch;
pub use config::{ConfigSetting, config_schema, config_settings};
pub use disruptor_api as api;
pub use error::Error;
use error::Result;
pub use http::openapi;
#[doc(hidden)]
pub use init::act_as_init;
pub use local::{Local, try_file};
pub use server::Server;
pub use services::{QueryInput, Served, WithCaller};
pub use settings::ClusterSettings;

/// Compiles the example on this docs page.
#[cfg(doctest)]
#[doc = include_str!("../../docs/server/embedding.md")]
struct Page;

/// Compiles the programs of the project's README. Only this crate has all their dependencies.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
struct Readme;

#[cfg(feature = "_fuzzing")]
#[doc(hidden)]
pub use http::quick::check::check_fast_path;
