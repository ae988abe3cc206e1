//! Passes messages between sessions, and records enough to check each of them. `GRACE_MILLIS` sets the grace
//! period, and `SNAPSHOT_CALLS` how often it takes a snapshot. With `OTHER_BUILD`, it stands for a build
//! with other results, so that a replica can diverge. With `NEXT_VERSION`, it can be upgraded to version 2.
//! With `NO_SESSIONS`, it has none.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use disruptor_server::{Served, Server, WithCaller};
use disruptor_service::{Caller, Context, Session, SessionEvent, disruptor, state_as_json, stored_as_json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

static IS_OTHER_BUILD: LazyLock<bool> = LazyLock::new(|| std::env::var_os("OTHER_BUILD").is_some());

disruptor! {
    struct Switchboard;
    input: command: Command;
    reply: reply: Reply;
    connect(&command, context) -> reply { state: Lines };
    < journal -> replicate -> connect >
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Command {
    /// Sends this many messages to a session, or to the caller's own.
    Tell { to: Option<Session>, count: u32, text: String },
    /// Sends one message to every open session.
    Shout { text: String },
}

#[derive(Clone, Serialize, Deserialize, JsonSchema)]
struct Reply {
    caller: Option<Caller>,
    session: Option<Session>,
    /// The number of calls of this session so far, with this one.
    calls: u64,
}

#[derive(Serialize, JsonSchema)]
struct Note<'a> {
    to: Session,
    /// Counts the recipient's messages from 0.
    number: u64,
    from: Option<Caller>,
    text: &'a str,
}

/// A session, which is kept after it has closed.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
struct Line {
    caller: Option<Caller>,
    opened: u32,
    /// The reason of each close.
    closed: Vec<String>,
    calls: u64,
    messages: u64,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
struct Lines(BTreeMap<Session, Line>);

/// It is as slow as the clone of a large state, so that a leader computes its snapshots by a replay.
impl Clone for Lines {
    fn clone(&self) -> Self {
        std::thread::sleep(Duration::from_millis(11));
        Self(self.0.clone())
    }
}

stored_as_json!(Command, Reply);
state_as_json!(Lines);

impl Lines {
    fn connect(&mut self, command: &Command, context: &mut Context) -> Reply {
        let (caller, session) = (context.caller(), context.session());
        let (recipients, count, text) = match command {
            Command::Tell { to, count, text } => (Vec::from_iter(to.or(session)), *count, text),
            Command::Shout { text } => (self.0.keys().copied().collect(), 1, text),
        };
        for to in recipients {
            let Some(line) = self.0.get_mut(&to).filter(|line| line.closed.is_empty()) else { continue };
            for _ in 0..count {
                context.send(to, &Note { to, number: line.messages, from: caller.clone(), text });
                line.messages += 1;
            }
        }
        let calls = session.and_then(|session| self.0.get_mut(&session)).map_or(0, |line| {
            assert!(line.closed.is_empty(), "a call follows the close of its session");
            line.calls += 1;
            line.calls
        });
        let reply = Reply { caller, session, calls };
        if *IS_OTHER_BUILD {
            context.emit(&reply);
        }
        reply
    }

    fn record(&mut self, event: SessionEvent, context: &mut Context) {
        let line = self.0.entry(context.session().expect("the event has a session")).or_default();
        match event {
            SessionEvent::Closed(_, reason) => line.closed.push(reason.as_str().to_owned()),
            _ => (line.caller, line.opened) = (context.caller(), line.opened + 1),
        }
    }
}

fn main() -> std::process::ExitCode {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let mut service = Switchboard { connect: Lines::default() }.service();
    if std::env::var_os("NO_SESSIONS").is_none() {
        service = service
            .on_session(Lines::record)
            .sessions(Duration::from_millis(setting("GRACE_MILLIS", 10_000)));
    }
    let service = service
        .snapshot_every(setting("SNAPSHOT_CALLS", 1_000_000))
        .version(if std::env::var_os("NEXT_VERSION").is_some() { 2 } else { 1 })
        .schemas()
        .message_schema::<Note<'_>>();
    let served = Served::new(service)
        .typed_query("lines", |lines: &Lines, (): ()| Lines(lines.0.clone()))
        .typed_query("me", |_: &Lines, asked: WithCaller<()>| asked.caller);
    Server::builder().service("switchboard", served).main()
}
