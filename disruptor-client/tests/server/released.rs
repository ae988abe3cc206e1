//! Checks that code written for commit 63fbeac still compiles. It covers the types that have since moved to
//! `disruptor-api` or become view types. `ci/semver` can't follow a type into another crate, so it skips the
//! types named here.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use disruptor_engine::config::{ByteSize, CoreList, Cores, Keep, TimeSpan};
use disruptor_engine::{Retention, WaitStrategy};
use disruptor_server::pipeline::{self as server, Pipeline, StageKinds};
use disruptor_server::{Alert, AlertKind, AlertLevel, Server};
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use utoipa::ToSchema;

trait Data: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + Unpin + std::panic::UnwindSafe {}
impl<T: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + Unpin + std::panic::UnwindSafe> Data
    for T
{
}

/// Asserts that each type implements these traits.
macro_rules! implement {
    ([$($bounds:tt)*] $($type:ty),+) => {
        const _: () = {
            const fn check<T: Data + $($bounds)*>() {}
            $(check::<$type>();)+
        };
    };
}

/// Asserts that a struct has fields of these types. With `closed`, it must have no other fields.
macro_rules! fields {
    (closed $type:ident { $($field:ident: $of:ty),+ }) => {
        const _: fn(($($of,)+)) -> $type = |($($field,)+)| $type { $($field),+ };
    };
    ($type:ty { $($field:ident: $of:ty),+ }) => {
        const _: fn($type) -> ($($of,)+) = |it| ($(it.$field,)+);
    };
}

/// Asserts that these patterns are exhaustive.
macro_rules! variants {
    ($type:ty: $($pattern:pat_param),+) => {
        const _: fn($type) = |it| {
            use $type as It;
            let ($($pattern)|+) = it;
        };
    };
}

mod of_engine {
    use super::*;

    implement!([Eq + JsonSchema + Display] TimeSpan, ByteSize, CoreList, Cores, Keep);
    implement!([Default + FromStr<Err = String>] TimeSpan, ByteSize, CoreList, Keep);
    implement!([Copy + Ord] TimeSpan, ByteSize);
    const _: fn(Vec<usize>) -> Cores = |cores| Cores::List(CoreList(cores));
    const _: fn(Cores) = |(Cores::Auto | Cores::List(_))| {};
    const _: (TimeSpan, ByteSize, Keep) = (TimeSpan(Duration::ZERO), ByteSize(0), Keep(Retention::Snapshot));
}

mod of_server {
    use super::*;
    use server::*;

    implement!([Eq + JsonSchema + ToSchema]
        Definition, Example, StageDefinition, FileStage, HttpStage, NatsStage, RouteStage, ExecStage,
        InputDefinition, TcpInput, FileInput);
    implement!([Copy + Default + Eq + JsonSchema + ToSchema]
        Producers, Consistency, Form, StdinInput, InputState);
    implement!([Default + Eq + JsonSchema] Definition, Defaults, Example, FileStage, RouteStage);
    implement!([Eq + JsonSchema + for<'a> From<&'a str>] Secret);
    implement!([PartialEq + ToSchema] PipelineStatus, StageStatus);
    implement!([Eq + ToSchema] InputStatus, Topology, TopologyStage, Alert, PipelineState);
    implement!([Copy + Ord + ToSchema] AlertLevel, AlertKind);
    implement!([Hash] AlertKind);

    fields!(closed Example {
        name: Option<String>, given: Vec<Value>, passes: BTreeMap<String, Vec<Value>>,
        refuses: BTreeMap<String, Vec<String>>
    });
    fields!(closed Defaults {
        size: Option<usize>, producers: Option<Producers>, consistency: Option<Consistency>,
        wait_strategy: Option<WaitStrategy>, retention: Option<Keep>, max_event: Option<ByteSize>
    });
    fields!(closed Topology {
        name: String, flow: String, stages: Vec<TopologyStage>, text: String, mermaid: String, dot: String
    });
    fields!(closed TopologyStage { name: String, kind: String, after: Vec<String> });
    fields!(closed PipelineStatus {
        name: String, state: PipelineState, events: u64, stages: Vec<StageStatus>, inputs: Vec<InputStatus>,
        problem: Option<String>
    });
    fields!(closed StageStatus {
        name: String, kind: String, position: u64, lag: u64, waiting: u64, handled: u64, withheld: u64,
        failed: u64, last_error: Option<String>, latency: Option<f64>, busy_for: Option<f64>
    });
    fields!(closed InputStatus {
        name: String, kind: String, state: InputState, events: u64, address: Option<String>,
        last_error: Option<String>
    });
    fields!(closed Alert {
        level: AlertLevel, kind: AlertKind, pipeline: Option<String>, stage: Option<String>,
        event: Option<u64>, events: Option<u64>, text: String, help: String, since: String
    });
    fields!(closed Problem {
        text: String, help: Option<String>, file: Option<String>, line: Option<u32>, column: Option<u32>,
        pointer: Option<String>, offset: Option<u32>
    });
    variants!(Producers: It::Multi, It::Single);
    variants!(Consistency: It::Local, It::Async, It::Quorum);
    variants!(Form: It::Json, It::Csv, It::Text);
    variants!(PipelineState: It::Running, It::Stopped, It::Unavailable);
    variants!(InputState: It::Running, It::Waiting, It::Ended, It::Failed);
    variants!(InputDefinition: It::Tcp(_), It::File(_), It::Stdin(_));
    variants!(StageDefinition:
        It::Filter(_), It::Map(_), It::File(_), It::Http(_), It::Nats(_), It::Route(_), It::Exec(_),
        It::Own(_));
    variants!(AlertLevel: It::Critical, It::Warning);
    variants!(AlertKind:
        It::Unavailable, It::Disk, It::Stuck, It::NoProgress, It::Backlog, It::Input, It::Stopped,
        It::Replication, It::ServerDown, It::Cluster, It::DeadLetters);

    type Checked<T> = Result<T, Vec<Problem>>;
    const _: fn(&Topology) -> String = Topology::svg;
    const _: fn(&Path, &StageKinds) -> Checked<Pipeline> = Pipeline::open;
    const _: fn(&Definition, &StageKinds) -> Checked<()> = Pipeline::check;
    const _: fn(&mut StageKinds, &Allowed) -> Checked<()> = StageKinds::allow;
    const _: fn(&Definition, &StageKinds, &Path) -> Checked<Vec<ExampleResult>> = try_examples;
    const _: fn(&Pipeline) -> Result<(), Problem> = Pipeline::delete;
}

mod of_client {
    use super::*;
    use disruptor_client::*;

    implement!([Eq] Version, Health, InputStatus, Topology, TopologyStage, Event<u8>);
    implement!([PartialEq] PipelineDetails, PipelineStatus, StageStatus, AgentStatus);
    implement!([Copy + Eq] PipelineState, AgentState, Outcome);
    implement!([Default + Eq] Refusal, Problem, Published);
    implement!([Sized] DeadLetter);

    fields!(Version { version: String, api: String });
    fields!(Health { healthy: bool, problems: BTreeMap<String, String> });
    fields!(PipelineDetails { definition: Value, status: PipelineStatus, first: i64, next: i64 });
    fields!(PipelineStatus {
        name: String, state: PipelineState, events: u64, stages: Vec<StageStatus>, inputs: Vec<InputStatus>,
        problem: Option<String>
    });
    fields!(StageStatus {
        name: String, kind: String, position: u64, lag: u64, waiting: u64, handled: u64, withheld: u64,
        failed: u64, last_error: Option<String>, latency: Option<f64>, busy_for: Option<f64>
    });
    fields!(InputStatus {
        name: String, kind: String, state: String, events: u64, address: Option<String>,
        last_error: Option<String>
    });
    fields!(Topology {
        name: String, flow: String, stages: Vec<TopologyStage>, text: String, mermaid: String, dot: String
    });
    fields!(AgentStatus {
        name: String, state: AgentState, lag: u64, handled: u64, per_second: u64, errors: u64, restarts: u64,
        dead: u64, busy_for: Option<f64>, latency: Option<f64>, last_error: Option<String>
    });
    fields!(Published {
        sequence: i64, events: u64, duplicate: bool, outcome: Option<Outcome>, reason: Option<String>,
        hint: Option<String>
    });
    fields!(Event<u8> {
        sequence: i64, time: SystemTime, key: Option<String>, id: Option<String>, kind: Option<String>,
        correlation: Option<String>, causation: Option<String>, version: Option<u32>, data: u8
    });
    fields!(DeadLetter {
        number: u64, stage: String, reason: String, time: SystemTime, event: Event<Box<RawValue>>
    });
    fields!(Refusal {
        status: u16, detail: String, help: Option<String>, first: Option<i64>, stored: Option<u64>,
        problems: Vec<Problem>, retry_after: Option<Duration>
    });
    fields!(Problem {
        text: String, help: Option<String>, line: Option<u32>, column: Option<u32>, pointer: Option<String>
    });
    const _: [PipelineState; 4] =
        [PipelineState::Running, PipelineState::Stopped, PipelineState::Unavailable, PipelineState::Unknown];
    const _: [AgentState; 5] = [
        AgentState::Running,
        AgentState::Paused,
        AgentState::Restarting,
        AgentState::Stopped,
        AgentState::Unknown,
    ];
    const _: [Outcome; 6] = [
        Outcome::Handled,
        Outcome::Rejected,
        Outcome::Dead,
        Outcome::Withheld,
        Outcome::Pending,
        Outcome::Unknown,
    ];
}

/// Servers built from commit 63fbeac reject unknown keys. They must still be able to read the definitions
/// that newer clients and replicas write.
#[test]
fn a_definition_with_every_released_key_is_written_without_newer_keys() {
    use server::{InputDefinition as Input, StageDefinition as Stage, *};
    let (text, some, timeout) =
        (|| "a".to_owned(), || Some("a".to_owned()), TimeSpan(Duration::from_secs(2)));
    let (headers, secret) = (BTreeMap::from([(text(), "a".into())]), || Some(Secret::from("a")));
    #[rustfmt::skip]
    let stages = [
        Stage::File(FileStage { directory: some(), rotate: ByteSize(1), keep: Some(2) }),
        Stage::Http(HttpStage {
            url: text(), headers, batch: 2, timeout, attempts: 3, longest_pause: timeout,
        }),
        Stage::Nats(NatsStage {
            url: text(), subject: text(), jetstream: true, token: secret(), user: some(), password: secret(),
            batch: 2, timeout,
        }),
        Stage::Route(RouteStage { to: some(), when: some(), by: some(), cases: [(text(), text())].into() }),
        Stage::Exec(ExecStage {
            program: text(), to: some(), envelope: true, batch: 2, timeout, attempts: 3,
        }),
    ];
    let inputs = [
        Input::Tcp(TcpInput { bind: text(), answers: true, form: Form::Csv, connections: 2 }),
        Input::File(FileInput { path: text(), form: Some(Form::Text), skip_mistakes: true }),
        Input::Stdin(StdinInput { form: Form::Csv, skip_mistakes: true }),
    ];
    let names = || (0..).map(|number: u8| number.to_string());
    let definition = Definition {
        name: text(),
        flow: some(),
        stages: names().zip(stages).collect(),
        inputs: names().zip(inputs).collect(),
        examples: vec![Example::default()],
        size: Some(2),
        producers: Some(Producers::Single),
        consistency: Some(Consistency::Quorum),
        wait_strategy: Some(WaitStrategy::BusySpin),
        retention: Some(Keep(Retention::Size(1))),
        max_event: Some(ByteSize(1)),
    };
    let written = json!({
        "name": "a", "flow": "a", "examples": [{"given": []}], "size": 2, "producers": "single",
        "consistency": "quorum", "wait_strategy": "busy_spin", "retention": "1 B", "max_event": "1 B",
        "stages": {
            "0": {"file": {"directory": "a", "rotate": "1 B", "keep": 2}},
            "1": {"http": {
                "url": "a", "headers": {"a": "***"}, "batch": 2, "timeout": "2 s", "attempts": 3,
                "longest_pause": "2 s",
            }},
            "2": {"nats": {
                "url": "a", "subject": "a", "jetstream": true, "token": "***", "user": "a", "password": "***",
                "batch": 2, "timeout": "2 s",
            }},
            "3": {"route": {"to": "a", "when": "a", "by": "a", "cases": {"a": "a"}}},
            "4": {"exec": {
                "program": "a", "to": "a", "envelope": true, "batch": 2, "timeout": "2 s", "attempts": 3,
            }},
        },
        "inputs": {
            "0": {"tcp": {"bind": "a", "answers": true, "form": "csv", "connections": 2}},
            "1": {"file": {"path": "a", "form": "text", "skip_mistakes": true}},
            "2": {"stdin": {"form": "csv", "skip_mistakes": true}},
        },
    });
    assert_eq!(json!(definition), written);
    let read: Definition = serde_json::from_str(&written.to_string().replace("***", "a")).expect("valid");
    assert_eq!(read.with_defaults(&Defaults::default()), definition);
    assert!(definition.is_replicated());
}

#[test]
fn released_functions_infer_their_types_and_show_the_pipeline() {
    let scratch = tempfile::tempdir().expect("a directory");
    let text = r#"{"name": "a", "stages": {"check": {"filter": "."}},
        "inputs": {"in": {"tcp": {"bind": "127.0.0.1:0"}}}}"#;
    let _ = Server::builder().pipeline(serde_json::from_str(text).expect("valid"));
    let created =
        Pipeline::create(scratch.path(), serde_json::from_str(text).expect("valid"), &StageKinds::default());
    let pipeline = created.expect("created");
    assert_eq!(pipeline.definition().stages["check"], server::StageDefinition::Filter(".".to_owned()));
    let status: server::PipelineStatus = pipeline.status();
    assert_eq!((status.state, status.stages[0].kind.as_str()), (server::PipelineState::Running, "filter"));
    assert_eq!(status.inputs[0].state, server::InputState::Running);
}
