//! Drives the Rust client for the conformance suite, as `clients/tests/README.md` describes.

use std::collections::{HashMap, VecDeque};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;

use disruptor_client::{Client, ConnectionPhase, ConnectionState, Error, Pending, Reply, Service, Session};
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
enum Command {
    Open(Opening),
    Token { tokens: VecDeque<String> },
    Call { id: String, input: Value, deadline_millis: Option<u64> },
    Query { id: String, name: String, after: i64, deadline_millis: Option<u64> },
    Cancel { id: String },
    Close,
}

#[derive(Deserialize)]
struct Opening {
    connection: u64,
    urls: Vec<String>,
    service: String,
    token: Option<String>,
    retry_millis: u64,
    renew: bool,
    ca: PathBuf,
    session: bool,
}

/// What the function for the token returns.
static TOKENS: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

fn fetch_token() -> Result<String, &'static str> {
    let mut tokens = TOKENS.lock().expect("nothing panics");
    let token = if tokens.len() > 1 { tokens.pop_front() } else { tokens.front().cloned() };
    token.ok_or("logged out")
}

fn describe(error: &Error) -> Value {
    let text = format!("{error} {error:?}");
    match error {
        Error::SessionClosed { reason, missed, .. } => {
            json!({"code": "session_closed", "reason": reason, "missed": missed, "text": text})
        }
        Error::Unreachable { was_sent: true, .. } => json!({"code": "outcome_unknown", "text": text}),
        Error::Unreachable { .. } => json!({"code": "unreachable", "text": text}),
        Error::Settings { .. } => json!({"code": "bad_request", "text": text}),
        _ => json!({"code": error.code(), "text": text}),
    }
}

/// Writes the events of one connection.
#[derive(Clone, Copy)]
struct Events(u64);

impl Events {
    fn emit(self, event: &str, mut fields: Value) {
        fields["event"] = event.into();
        fields["connection"] = self.0.into();
        println!("{fields}");
    }

    fn state(self, state: &ConnectionState) {
        let phase = match state.phase {
            ConnectionPhase::Connecting => "connecting",
            ConnectionPhase::Connected => "connected",
            ConnectionPhase::Closed => "closed",
            _ => "idle",
        };
        self.emit("state", json!({"phase": phase, "error": state.error.as_ref().map(describe)}));
    }

    fn outcome(self, id: &str, outcome: &Result<Reply<Value>, Error>) {
        match outcome {
            Ok(reply) => self.emit("outcome", json!({"id": id, "sequence": reply.sequence})),
            Err(error) => self.emit("outcome", json!({"id": id, "error": describe(error)})),
        }
    }

    fn cancelled(self, id: &str) {
        self.emit("outcome", json!({"id": id, "error": {"code": "cancelled", "text": ""}}));
    }

    fn receive(self, session: &Session) {
        loop {
            match session.receive::<Value>() {
                Ok(message) => self.emit("message", json!({"data": message.data})),
                Err(error) => return self.emit("end", json!({"error": describe(&error)})),
            }
        }
    }
}

/// A request that reports its outcome as soon as it is woken, unless it is cancelled before.
struct Request {
    id: String,
    events: Events,
    pending: Mutex<Option<Pending<Value>>>,
}

impl Wake for Request {
    fn wake(self: Arc<Self>) {
        let waker = Waker::from(Arc::clone(&self));
        let mut slot = self.pending.lock().expect("nothing panics");
        let Some(pending) = slot.as_mut() else { return };
        if let Poll::Ready(outcome) = Pin::new(pending).poll(&mut Context::from_waker(&waker)) {
            *slot = None;
            self.events.outcome(&self.id, &outcome);
        }
    }
}

struct Driven {
    events: Events,
    service: Service,
    session: Option<Arc<Session>>,
    requests: HashMap<String, Arc<Request>>,
}

impl Driven {
    fn open(opening: Opening) -> Result<Self, Error> {
        let events = Events(opening.connection);
        let builder = Client::builder(&opening.urls[0])
            .other_servers(&opening.urls[1..])
            .ca(opening.ca)
            .retry_for(Duration::from_millis(opening.retry_millis))
            .on_state(move |_, state| events.state(state));
        let builder = match opening.token {
            Some(token) => builder.token(token),
            None => builder.token_with(fetch_token),
        };
        let service = builder.build()?.service(opening.service);
        let open = if opening.renew { Service::renewing_session } else { Service::session };
        let session = opening.session.then(|| Arc::new(open(&service)));
        if let Some(session) = session.clone() {
            thread::spawn(move || events.receive(&session));
        }
        Ok(Self { events, service, session, requests: HashMap::new() })
    }

    fn call(&self, input: &Value) -> Result<Pending<Value>, Error> {
        match &self.session {
            Some(session) => session.send(input),
            None => self.service.send(input),
        }
    }

    fn query(&self, name: String, after: i64) -> Result<Pending<Value>, Error> {
        match &self.session {
            Some(session) => session.query(name).after(after).send(&()),
            None => self.service.request().named(name).after(after).send_query(&()),
        }
    }

    fn watch(&mut self, id: String, pending: Pending<Value>, deadline_millis: Option<u64>) {
        if let Some(limit) = deadline_millis.map(Duration::from_millis) {
            let events = self.events;
            thread::spawn(move || match pending.wait_within(limit) {
                Err(Error::Unreachable { .. }) => events.cancelled(&id),
                outcome => events.outcome(&id, &outcome),
            });
            return;
        }
        let request =
            Arc::new(Request { id: id.clone(), events: self.events, pending: Mutex::new(Some(pending)) });
        request.wake_by_ref();
        self.requests.insert(id, request);
    }

    fn cancel(&self, id: &str) {
        let pending = self.requests[id].pending.lock().expect("nothing panics").take();
        if let Some(pending) = pending {
            pending.cancel();
            self.events.cancelled(id);
        }
    }

    fn close(&self) {
        let (events, session) = (self.events, self.session.clone());
        thread::spawn(move || {
            session.iter().for_each(|session| session.close());
            events.emit("closed", json!({}));
        });
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut driven = None;
    for line in std::io::stdin().lines() {
        match (serde_json::from_str(&line?)?, &mut driven) {
            (Command::Token { tokens }, _) => *TOKENS.lock().expect("nothing panics") = tokens,
            (Command::Open(opening), _) => driven = Some(Driven::open(opening)?),
            (_, None) => return Err("the first command must be `open`".into()),
            (Command::Call { id, input, deadline_millis }, Some(it)) => {
                it.watch(id, it.call(&input)?, deadline_millis)
            }
            (Command::Query { id, name, after, deadline_millis }, Some(it)) => {
                it.watch(id, it.query(name, after)?, deadline_millis)
            }
            (Command::Cancel { id }, Some(it)) => it.cancel(&id),
            (Command::Close, Some(it)) => it.close(),
        }
    }
    Ok(())
}
