//! Frozen views of the types in `disruptor-api`, for programs that were written against a release.
//!
//! Those programs construct these structs and match these enums exhaustively, so the types can never gain a
//! field or a variant. The server itself uses only the types of `disruptor-api`. A view omits fields that
//! were added later, and maps later variants to a stand-in.

use std::borrow::Cow;
use std::collections::BTreeMap;

use disruptor_api::{self as api, ByteSize, Consistency, Example, Producers, Secret, TimeSpan};
use disruptor_engine::WaitStrategy;
use disruptor_engine::config::Keep;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::openapi::{RefOr, Schema};

/// Declares views, with conversions from and to the *full type*, which is the type of the same name in
/// `disruptor-api`.
///
/// - The list after the name says what `delegate!` implements for the view.
/// - `= function` after a field converts that field, in both directions.
/// - In a struct, `..value` is a value of the full type, which supplies the fields that the view lacks.
/// - In an enum, `..value` is the view's stand-in for the variants that it lacks.
macro_rules! views {
    () => {};
    ($(#[$meta:meta])* struct $name:ident: $($traits:ident),+ {
        $($field:ident: $type:ty $(= $convert:ident)?,)+ ..$base:expr
    } $($rest:tt)*) => {
        #[doc = concat!("A frozen view of [`api::", stringify!($name), "`], which has all fields.")]
        #[derive(Clone, Debug, PartialEq)]
        $(#[$meta])*
        pub struct $name {
            $(#[doc = concat!("See [`api::", stringify!($name), "`].")] pub $field: $type,)+
        }

        impl From<api::$name> for $name {
            fn from(full: api::$name) -> Self {
                Self { $($field: $($convert)?(full.$field),)+ }
            }
        }

        impl From<$name> for api::$name {
            fn from(view: $name) -> Self {
                let mut full: Self = $base;
                $(full.$field = $($convert)?(view.$field);)+
                full
            }
        }

        $(delegate!($traits for $name);)+
        views!($($rest)*);
    };
    ($(#[$meta:meta])* enum $name:ident: $($traits:ident),+ {
        $($variant:ident $(($value:ident: $type:ty))?,)+ ..$other:expr
    } $($rest:tt)*) => {
        #[doc = concat!("A frozen view of [`api::", stringify!($name), "`], which has all variants.")]
        #[derive(Clone, Debug, PartialEq, Eq)]
        $(#[$meta])*
        pub enum $name {
            $(#[doc = concat!("See [`api::", stringify!($name), "`].")] $variant $(($type))?,)+
        }

        impl From<api::$name> for $name {
            fn from(full: api::$name) -> Self {
                match full {
                    $(api::$name::$variant $(($value))? => Self::$variant $((one($value)))?,)+
                    _ => $other,
                }
            }
        }

        impl From<$name> for api::$name {
            fn from(view: $name) -> Self {
                match view {
                    $($name::$variant $(($value))? => Self::$variant $((one($value)))?,)+
                }
            }
        }

        $(delegate!($traits for $name);)+
        views!($($rest)*);
    };
}

/// Implements traits for a view through its full type.
macro_rules! delegate {
    // For response types: fields that the view lacks are ignored when deserializing.
    (Response for $name:ident) => {
        delegate!(Serde for $name, |full: api::$name| Some(full.into()));
    };
    // For request types: deserializing fails if the view lacks a key that is set, so that no part of a
    // definition is dropped silently. To find out, the value is converted to the view and back, and compared.
    (Request for $name:ident) => {
        delegate!(Serde for $name, |full: api::$name| {
            (api::$name::from($name::from(full.clone())) == full).then(|| full.into())
        });
        delegate!(JsonSchema for $name);
    };
    (Serde for $name:ident, $narrow:expr) => {
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                api::$name::from(self.to_owned()).serialize(serializer)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let hint = concat!("this needs the type `disruptor_server::api::", stringify!($name), "`");
                // Converts the full type to this view, or returns `None` if the view can't stand for it.
                let to_view: fn(api::$name) -> Option<Self> = $narrow;
                let full = api::$name::deserialize(deserializer)?;
                to_view(full).ok_or_else(|| serde::de::Error::custom(hint))
            }
        }
    };
    (JsonSchema for $name:ident) => {
        impl schemars::JsonSchema for $name {
            fn schema_name() -> Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
                <api::$name as schemars::JsonSchema>::json_schema(generator)
            }
        }
    };
    (ToSchema for $name:ident) => {
        impl utoipa::PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                <api::$name as utoipa::PartialSchema>::schema()
            }
        }

        impl utoipa::ToSchema for $name {
            fn schemas(schemas: &mut Vec<(String, RefOr<Schema>)>) {
                <api::$name as utoipa::ToSchema>::schemas(schemas);
            }
        }
    };
    (Default for $name:ident) => {
        impl Default for $name {
            fn default() -> Self {
                api::$name::default().into()
            }
        }
    };
}

views! {
    #[derive(Eq)]
    struct Definition: Request, ToSchema, Default {
        name: String, flow: Option<String>, stages: BTreeMap<String, StageDefinition> = map,
        inputs: BTreeMap<String, InputDefinition> = map, examples: Vec<Example>, size: Option<usize>,
        producers: Option<Producers>, consistency: Option<Consistency>,
        wait_strategy: Option<WaitStrategy> = option, retention: Option<Keep> = option,
        max_event: Option<ByteSize>, ..Self::default()
    }
    #[derive(Eq)]
    struct Defaults: Request, Default {
        size: Option<usize>, producers: Option<Producers>, consistency: Option<Consistency>,
        wait_strategy: Option<WaitStrategy> = option, retention: Option<Keep> = option,
        max_event: Option<ByteSize>, ..Self::default()
    }
    enum StageDefinition: Request, ToSchema {
        Filter(it: String), Map(it: String), File(it: FileStage), Http(it: HttpStage), Nats(it: NatsStage),
        Route(it: RouteStage), Exec(it: ExecStage), Own(it: String), ..Self::Own(String::new())
    }
    #[derive(Eq)]
    struct FileStage: Request, ToSchema, Default {
        directory: Option<String>, rotate: ByteSize, keep: Option<u32>, ..Self::default()
    }
    #[derive(Eq)]
    struct HttpStage: Request, ToSchema {
        url: String, headers: BTreeMap<String, Secret>, batch: u32, timeout: TimeSpan, attempts: u32,
        longest_pause: TimeSpan, ..Self::new("")
    }
    #[derive(Eq)]
    struct NatsStage: Request, ToSchema {
        url: String, subject: String, jetstream: bool, token: Option<Secret>, user: Option<String>,
        password: Option<Secret>, batch: u32, timeout: TimeSpan, ..Self::new("", "")
    }
    #[derive(Eq)]
    struct RouteStage: Request, ToSchema, Default {
        to: Option<String>, when: Option<String>, by: Option<String>, cases: BTreeMap<String, String>,
        ..Self::default()
    }
    #[derive(Eq)]
    struct ExecStage: Request, ToSchema {
        program: String, to: Option<String>, envelope: bool, batch: u32, timeout: TimeSpan, attempts: u32,
        ..Self::new("")
    }
    enum InputDefinition: Request, ToSchema {
        Tcp(it: TcpInput), File(it: FileInput), Stdin(it: StdinInput), ..Self::Stdin(StdinInput::default())
    }
    #[derive(Copy)]
    enum Form: Request, ToSchema, Default { Json, Csv, Text, ..Self::Text }
    #[derive(Eq)]
    struct TcpInput: Request, ToSchema {
        bind: String, answers: bool, form: Form = one, connections: u32, ..Self::new("")
    }
    #[derive(Eq)]
    struct FileInput: Request, ToSchema {
        path: String, form: Option<Form> = option, skip_mistakes: bool, ..Self::new("")
    }
    #[derive(Copy, Eq)]
    struct StdinInput: Request, ToSchema, Default { form: Form = one, skip_mistakes: bool, ..Self::default() }
    struct PipelineStatus: Response, ToSchema {
        name: String, state: PipelineState = one, events: u64, stages: Vec<StageStatus> = list,
        inputs: Vec<InputStatus> = list, problem: Option<String>, ..Self::default()
    }
    #[derive(Copy)]
    enum PipelineState: Response, ToSchema { Running, Stopped, Unavailable, ..Self::Unavailable }
    struct StageStatus: Response, ToSchema {
        name: String, kind: String, position: u64, lag: u64, waiting: u64, handled: u64, withheld: u64,
        failed: u64, last_error: Option<String>, latency: Option<f64>, busy_for: Option<f64>,
        ..Self::default()
    }
    #[derive(Eq)]
    struct InputStatus: Response, ToSchema {
        name: String, kind: String, state: InputState = via_json, events: u64, address: Option<String>,
        last_error: Option<String>, ..Self::default()
    }
    #[derive(Copy)]
    enum InputState: Response, JsonSchema, ToSchema, Default {
        Running, Waiting, Ended, Failed, ..Self::Waiting
    }
    #[derive(Eq)]
    struct Alert: Response, ToSchema {
        level: AlertLevel = one, kind: AlertKind = one, pipeline: Option<String>, stage: Option<String>,
        event: Option<u64>, events: Option<u64>, text: String, help: String, since: String, ..Self::default()
    }
    #[derive(Copy, PartialOrd, Ord)]
    enum AlertLevel: Response, ToSchema { Critical, Warning, ..Self::Warning }
    #[derive(Copy, PartialOrd, Ord, Hash)]
    enum AlertKind: Response, ToSchema {
        Unavailable, Disk, Stuck, NoProgress, Backlog, Input, Stopped, Replication, ServerDown, Cluster,
        DeadLetters, ..Self::NoProgress
    }
}

impl Definition {
    /// See [`api::Definition::with_defaults`].
    #[must_use]
    pub fn with_defaults(self, defaults: &Defaults) -> Self {
        api::Definition::from(self).with_defaults(&defaults.clone().into()).into()
    }

    /// See [`api::Definition::is_replicated`].
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        self.consistency.unwrap_or_default() != Consistency::Local
    }
}

/// Converts a field for `views!`. So do `option`, `list` and `map`, for the values in a container.
fn one<A: Into<B>, B>(value: A) -> B {
    value.into()
}

fn option<A: Into<B>, B>(value: Option<A>) -> Option<B> {
    value.map(A::into)
}

pub(crate) fn list<A: Into<B>, B>(values: Vec<A>) -> Vec<B> {
    values.into_iter().map(A::into).collect()
}

fn map<A: Into<B>, B>(values: BTreeMap<String, A>) -> BTreeMap<String, B> {
    values.into_iter().map(|(name, value)| (name, value.into())).collect()
}

/// Converts a value to another type that has the same JSON, such as a string to an enum with that variant's
/// name. Returns the default if the other type can't read that JSON.
fn via_json<B: serde::de::DeserializeOwned + Default>(value: impl Serialize) -> B {
    serde_json::to_value(value).and_then(serde_json::from_value).unwrap_or_default()
}
