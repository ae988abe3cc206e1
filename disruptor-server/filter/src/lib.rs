//! [jq](https://jqlang.org/manual/) filters for events, with the results of jq 1.8.
//!
//! A filter is a pure function of its event. It has no access to a clock, the environment or other input, and
//! its limits count operations rather than time. Applying it again therefore always gives the same result.
//!
//! ```
//! use disruptor_filter::{Metadata, Program};
//!
//! let event = br#"{"quantity": 5, "user": {"name": "Ada", "card": "4111"}}"#;
//! let large = Program::compile(".quantity > 3").expect("a valid filter");
//! assert!(large.passes(event, &Metadata::default())?);
//!
//! let hide = Program::compile("del(.user.card)").expect("a valid filter");
//! let mut result = String::new();
//! hide.map(event, &Metadata::default(), &mut result)?;
//! assert_eq!(result, r#"{"quantity":5,"user":{"name":"Ada"}}"#);
//! # Ok::<(), disruptor_filter::Error>(())
//! ```

mod builtins;
mod eval;
mod fields;
mod json;
mod limits;
mod meter;
mod number;
mod operators;
mod paths;
mod program;
mod syntax;
mod tree;
mod value;

pub use limits::{Allowance, StopCheck};
pub use program::{Error, ErrorKind, Metadata, Program};
pub use syntax::CompileError;
