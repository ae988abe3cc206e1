//! The table of settings (of the whole pipeline) and options (of one stage).

/// A setting or an option.
#[derive(Debug)]
pub struct Row {
    /// Identifies the row in code.
    pub key: Key,
    /// The word in a declaration.
    pub name: &'static str,
    /// What it does, in a few words.
    pub doc: &'static str,
    /// The default, which applies if it is omitted.
    pub default: &'static str,
    /// An example.
    pub example: &'static str,
}

/// Identifies a setting or an option. A setting and an option with the same name, such as `wait`, share a
/// key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    /// `event`
    Event,
    /// `ring`
    Ring,
    /// `producers`
    Producers,
    /// `wait`
    Wait,
    /// `producer_wait`
    ProducerWait,
    /// `overflow`
    Overflow,
    /// `on_error`
    OnError,
    /// `name`
    Name,
    /// `input` and `reply`, which name fields of the event
    Input,
    /// `cores`
    Cores,
    /// `threads`
    Threads,
    /// `priority`
    Priority,
    /// `latency`
    Latency,
    /// `huge_pages`
    HugePages,
    /// `stack_size`
    StackSize,
    /// `clear`
    Clear,
    /// `partition`
    Partition,
    /// `core`
    Core,
    /// `batch`
    Batch,
    /// `shard`
    Shard,
    /// `start`
    Start,
    /// `stop`
    Stop,
    /// `timeout`
    Timeout,
    /// `poll`, `state` and `effect`, which set the kind of a stage
    Poll,
}

const fn row(
    key: Key,
    name: &'static str,
    doc: &'static str,
    default: &'static str,
    example: &'static str,
) -> Row {
    Row { key, name, doc, default, example }
}

/// The settings of a pipeline.
pub const SETTINGS: &[Row] = &[
    row(
        Key::Event,
        "event",
        "the type of the events, and the first value of each slot",
        "inferred from the handlers, filled by `Default`",
        "event: Trade = Trade::default();",
    ),
    row(Key::Ring, "ring", "the slots of the ring: a constant power of two", "1024", "ring: 1 << 16;"),
    row(Key::Producers, "producers", "who publishes: `single` or `multi`", "single", "producers: multi;"),
    row(
        Key::Wait,
        "wait",
        "how stages wait for events, unless they have their own `wait`",
        "PhasedBackoff::default()",
        "wait: Yielding::default();",
    ),
    row(
        Key::ProducerWait,
        "producer_wait",
        "how producers wait for a free slot",
        "PhasedBackoff::default()",
        "producer_wait: Blocking::default();",
    ),
    row(
        Key::Overflow,
        "overflow",
        "what `offer` does when the ring is full: `block`, `error` or `drop_newest`",
        "block",
        "overflow: drop_newest;",
    ),
    row(
        Key::OnError,
        "on_error",
        "what happens when a handler returns an error: `stop`, `skip`, `withhold`, `retry(3)` or a policy",
        "stop",
        "on_error: skip;",
    ),
    row(Key::Name, "name", "the pipeline's name, for threads and drawings", "none", "name: \"orders\";"),
    row(
        Key::Cores,
        "cores",
        "the cores to pin the stages' threads to, one each, or `auto`",
        "none",
        "cores: [2, 3, 4];",
    ),
    row(
        Key::Threads,
        "threads",
        "the maximum number of threads; some stages then share one",
        "a thread for each stage",
        "threads: 2;",
    ),
    row(
        Key::Priority,
        "priority",
        "the real-time priority of the stages' threads, 1 to 99",
        "none",
        "priority: 40;",
    ),
    row(Key::HugePages, "huge_pages", "whether the ring uses huge pages", "false", "huge_pages: true;"),
    row(
        Key::StackSize,
        "stack_size",
        "the stack size of each stage's thread, in bytes",
        "2 MiB, or `RUST_MIN_STACK`",
        "stack_size: 8 << 20;",
    ),
    row(
        Key::Latency,
        "latency",
        "whether each stage keeps histograms of waiting and handling",
        "false",
        "latency: true;",
    ),
    row(
        Key::Input,
        "input",
        "the fields that the producer fills: a stage can read other fields only after a stage that writes \
         them",
        "not checked",
        "input: raw, account;",
    ),
    row(
        Key::Clear,
        "clear",
        "a function of `&mut event` that clears each slot after the last stages",
        "nothing",
        "clear: |trade| trade.order = None;",
    ),
    row(
        Key::Input,
        "reply",
        "the field that a call returns, and its type; this setting makes the pipeline a service",
        "not a service",
        "reply: result: Outcome;",
    ),
    row(
        Key::Partition,
        "partition",
        "a function of `&input` that returns the key by which a service's calls are divided among partitions",
        "no partitions",
        "partition: Command::account;",
    ),
];

/// The options of a stage.
pub const OPTIONS: &[Row] = &[
    row(Key::Core, "core", "the core to pin the stage's thread to", "none", "core: 2"),
    row(Key::Wait, "wait", "how the stage waits", "the pipeline's `wait`", "wait: BusySpin"),
    row(
        Key::Batch,
        "batch",
        "the maximum number of events in a batch",
        "the ring size, or less if no handler sees batch boundaries",
        "batch: 512",
    ),
    row(
        Key::OnError,
        "on_error",
        "what happens when the handler returns an error",
        "the pipeline's `on_error`",
        "on_error: retry(3)",
    ),
    row(Key::Name, "name", "the name of the stage's thread", "the stage's name", "name: \"risk-eu\""),
    row(
        Key::Shard,
        "shard",
        "how events are assigned to the workers of `[work; 4]`",
        "round-robin",
        "shard: &account",
    ),
    row(
        Key::Start,
        "start",
        "called with the handler, on its thread, before the first event",
        "nothing",
        "start: |handler| handler.open()",
    ),
    row(
        Key::Stop,
        "stop",
        "called with the handler, on its thread, after the last event",
        "nothing",
        "stop: |handler| handler.close()",
    ),
    row(
        Key::Timeout,
        "timeout",
        "called with the handler, on its thread, when no event has arrived within the timeout of its wait",
        "nothing",
        "timeout: |handler| handler.flush()",
    ),
    row(
        Key::Poll,
        "poll",
        "a poller drives the stage on one of your threads; `release` or `end` says what happens when it is \
         dropped",
        "the stage has its own thread and handler",
        "poll: release",
    ),
    row(
        Key::Poll,
        "state",
        "the type of the stage's state, which is the handler's first argument",
        "the stage has no state",
        "state: Ledger",
    ),
    row(
        Key::Poll,
        "effect",
        "the stage acts on the outside world, so a replay skips it",
        "a replay runs the stage again",
        "effect",
    ),
];

/// The names of the wait strategies. A declaration can use them without a path.
pub const WAITS: &[&str] = &[
    "BusySpin",
    "SpinHint",
    "Yielding",
    "Sleeping",
    "Blocking",
    "LiteBlocking",
    "TimeoutBlocking",
    "PhasedBackoff",
];

/// The wait strategies with fields. In a declaration, the name alone means the default value.
pub const WAITS_WITH_FIELDS: &[&str] =
    &["Yielding", "Sleeping", "Blocking", "LiteBlocking", "TimeoutBlocking", "PhasedBackoff"];

/// The policies for errors that a declaration can use without a path.
pub const POLICIES: &[&str] = &["Stop", "Skip", "Withhold", "Retry"];

/// The keywords for error policies, each with the corresponding runtime item.
pub const POLICY_WORDS: &[(&str, &str)] =
    &[("stop", "Stop"), ("skip", "Skip"), ("withhold", "Withhold"), ("retry", "retry")];

/// The keywords for `overflow`, each with the corresponding variant of the runtime's `Overflow`.
pub const OVERFLOW_WORDS: &[(&str, &str)] =
    &[("block", "Block"), ("error", "Error"), ("drop_newest", "DropNewest")];

/// The keywords for `poll`, each with the corresponding variant of the runtime's `OnDrop`.
pub const POLL_WORDS: &[(&str, &str)] = &[("release", "Release"), ("end", "End")];

/// Returns the row with this name.
pub fn find(table: &'static [Row], name: &str) -> Option<&'static Row> {
    table.iter().find(|row| row.name == name)
}

/// Returns the names of a table, separated by commas, for a message.
pub fn names(table: &[Row]) -> String {
    let mut names = String::new();
    for row in table {
        if !names.is_empty() {
            names += ", ";
        }
        names += &format!("`{}`", row.name);
    }
    names
}
