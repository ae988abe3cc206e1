//! A service that stores what the warehouse lacks: a contract, callers, sessions with their messages,
//! scheduled and follow-up calls, both codecs, and a manifest with a past. `EDITION` chooses its build.
//!
//! It stands for a user's program. Releases have written their data in `ci/released` with this source, so
//! it must compile and give the same results without being changed.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use disruptor_server::{Served, Server, WithCaller};
use disruptor_service::{
    Builder, Caller, Context, FollowUp, Session, SessionEvent, Workers, disruptor, state_as_binary,
    state_as_json, stored_as_binary, stored_as_json,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// As a grace period, it keeps sessions open. As an interval, it leaves snapshots to requests.
const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);

disruptor! {
    struct FirstMailroom;
    event: Parcel;
    input: command: Command;
    reply: receipt: Result<Receipt, String>;
    label(&command, &mut street) = label;
    deliver(&command, &mut receipt, context) { state: Boxes };
    count(&street, context) { state: Streets, shard: &street };
    audit(&command) { state: Total } = |total, _command| total.0 += 1;
    confirm(&command, follow_up) { effect } = confirm;
    < journal -> replicate -> label -> deliver -> [count; 2] -> audit -> confirm >
}

disruptor! {
    struct Mailroom;
    event: Parcel;
    input: command: Command;
    reply: receipt: Result<Receipt, String>;
    label(&command, &mut street) = label;
    deliver(&command, &mut receipt, context) { state: Boxes };
    tally(&street, context) { state: Streets, shard: &street } = Streets::count;
    stamp(&command) { state: Total } = |total, _command| total.0 += 1;
    confirm(&command, follow_up) { effect } = confirm;
    < journal -> replicate -> label -> deliver -> [tally; 3] -> stamp -> confirm >
}

struct Parcel {
    command: Command,
    street: String,
    receipt: Result<Receipt, String>,
}

impl Default for Parcel {
    fn default() -> Self {
        Self { command: Command::default(), street: String::new(), receipt: Err(String::new()) }
    }
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Command {
    /// Gets an error as its reply.
    #[default]
    Nothing,
    /// Sends a message to a session, or to the caller's own.
    Tell { to: Option<Session>, text: String },
    /// Schedules a `Tell`.
    Remind { to: Option<Session>, text: String, seconds: u64 },
    /// Lets the effect follow up with a `Tell`.
    Register { to: Option<Session>, text: String },
}

#[derive(Clone, Serialize, Deserialize, JsonSchema)]
struct Receipt {
    caller: Option<Caller>,
    session: Option<Session>,
    /// The number of this caller's calls so far. It reveals a call that was applied twice.
    calls: u64,
    version: u32,
}

/// A message. The editions differ in the type of its number, which counts the recipient's messages from 0.
#[derive(Serialize, JsonSchema)]
struct Letter<Number> {
    number: Number,
    from: Option<Caller>,
    text: String,
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Delivered {
    text: String,
}

/// The first edition declares its outputs with one more field.
#[derive(Serialize, Deserialize, JsonSchema)]
struct FirstDelivered {
    text: String,
    weight: Option<String>,
}

/// It can read a `Delivered`, but not a `FirstDelivered`.
#[derive(Serialize, Deserialize, JsonSchema)]
struct UnfitDelivered {
    text: String,
    weight: Option<u64>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
struct Mailbox {
    owner: Option<Caller>,
    letters: u32,
    /// Why its session has closed.
    closed: Option<String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
struct Boxes {
    by_session: BTreeMap<Session, Mailbox>,
    calls_by_caller: Vec<(Option<Caller>, u64)>,
}

/// The random numbers that each street has drawn. They depend on the stage's id in the manifest.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
struct Streets(BTreeMap<String, Vec<u64>>);

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
struct Total(u64);

stored_as_binary!(Command, Receipt);
state_as_binary!(Boxes);
stored_as_json!(Delivered, FirstDelivered, UnfitDelivered);
state_as_json!(Streets);
state_as_json!(Total);

/// A letter's street is its first character.
fn label(command: &Command, street: &mut String) {
    *street = match command {
        Command::Tell { text, .. } => text.chars().take(1).collect(),
        _ => String::new(),
    };
}

fn confirm(command: &Command, follow_up: &mut FollowUp<Command>) {
    if let Command::Register { to, text } = command.clone() {
        follow_up.call(&Command::Tell { to, text });
    }
}

impl Boxes {
    fn deliver(&mut self, command: &Command, receipt: &mut Result<Receipt, String>, context: &mut Context) {
        match command.clone() {
            Command::Nothing => {
                *receipt = Err("there is nothing to deliver".to_owned());
                return;
            }
            Command::Tell { to, text } => self.tell(to.or(context.session()), text, context),
            Command::Remind { to, text, seconds } => {
                let id = context.next_id();
                let due = context.time() + Duration::from_secs(seconds);
                context.schedule(id, due, &Command::Tell { to, text });
            }
            Command::Register { .. } => {}
        }
        let caller = context.caller();
        let calls = self.count_call(caller.as_ref());
        *receipt = Ok(Receipt { caller, session: context.session(), calls, version: context.version() });
    }

    fn tell(&mut self, to: Option<Session>, text: String, context: &mut Context) {
        context.emit(&Delivered { text: text.clone() });
        let Some(to) = to else { return };
        let Some(mailbox) = self.by_session.get_mut(&to) else { return };
        context.send(to, &Letter { number: mailbox.letters, from: context.caller(), text });
        mailbox.letters += 1;
    }

    fn count_call(&mut self, caller: Option<&Caller>) -> u64 {
        for (known, calls) in &mut self.calls_by_caller {
            if known.as_ref() == caller {
                *calls += 1;
                return *calls;
            }
        }
        self.calls_by_caller.push((caller.cloned(), 1));
        1
    }

    fn open_or_close(&mut self, event: SessionEvent, context: &mut Context) {
        let session = context.session().expect("the event has a session");
        let mailbox = self.by_session.entry(session).or_default();
        match event {
            SessionEvent::Closed(_, reason) => mailbox.closed = Some(reason.as_str().to_owned()),
            _ => mailbox.owner = context.caller(),
        }
    }
}

impl Streets {
    fn count(&mut self, street: &str, context: &mut Context) {
        self.0.entry(street.to_owned()).or_default().push(context.random());
    }

    fn divide(self, workers: &mut Workers<Self>) {
        for (street, numbers) in self.0 {
            workers.of(&street).0.insert(street.clone(), numbers);
        }
    }
}

fn first() -> Builder<FirstMailroom<(), (), ()>> {
    FirstMailroom { deliver: Boxes::default(), count: Streets::default(), audit: Total(0) }
        .service()
        .on_session(Boxes::open_or_close)
        .sessions(CENTURY)
        .snapshot_interval(CENTURY)
        .schemas()
        .output_schema::<FirstDelivered>()
        .message_schema::<Letter<u64>>()
}

fn second() -> Builder<Mailroom<(), (), ()>> {
    Mailroom { deliver: Boxes::default(), tally: Streets::default(), stamp: Total(0) }
        .service()
        .version(2)
        .on_session(Boxes::open_or_close)
        .sessions(CENTURY)
        .snapshot_interval(CENTURY)
        .schemas()
        .message_schema::<Letter<u32>>()
}

/// Confirms each difference from the first edition. Afterwards, only the manifest knows of them.
fn changing() -> Builder<Mailroom<(), (), ()>> {
    second()
        .renamed_stage("count", "tally")
        .reshard(Streets::divide)
        .removed_stage("audit")
        .new_stage("stamp")
}

fn serve_first(service: Builder<FirstMailroom<(), (), ()>>) -> ExitCode {
    Server::builder().service("mailroom", Served::new(service)).main()
}

fn serve(service: Builder<Mailroom<(), (), ()>>) -> ExitCode {
    let served = Served::new(service)
        .query(|total: &Total, (): ()| total.0)
        .typed_query("boxes", |boxes: &Boxes, (): ()| boxes.clone())
        .typed_query("echo", |_: &Boxes, asked: WithCaller<String>| (asked.caller, asked.query))
        .named_query_workers("streets", |streets: &Streets, (): &()| streets.clone(), |all| all);
    Server::builder().service("mailroom", served).main()
}

fn main() -> ExitCode {
    match std::env::var("EDITION").as_deref().unwrap_or("second") {
        "first" => serve_first(first()),
        "rebuilding" => serve_first(first().ignore_snapshots()),
        "changing" => serve(changing().output_schema::<Delivered>()),
        "second" => serve(second().output_schema::<Delivered>()),
        "hasty" => serve(second().output_schema::<Delivered>().sessions(Duration::from_secs(1))),
        "unfit" => serve(second().output_schema::<UnfitDelivered>()),
        other => panic!("there is no edition `{other}`"),
    }
}
