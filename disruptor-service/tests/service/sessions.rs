//! Callers, sessions and private messages.

use std::collections::{BTreeMap, HashSet};
use std::task::{Context as Task, Waker};
use std::time::{Duration, Instant};

use disruptor_service::__private::{Connection, Hello, Resume};
use disruptor_service::simulation::Fault;
use disruptor_service::{
    Builder, CallError, Caller, CloseReason, Context, Delivery, LocalSession, Session, SessionEvent,
    Simulation, disruptor, state_as_json, stored_as_json,
};
use serde::{Deserialize, Serialize};
use testkit::{LONG, until};

use crate::support::{Operate, Prepare, runtime, temporary};

disruptor! {
    struct Chat;
    ring: 16;
    input: command: Command;
    reply: who: Who;
    talk(&command, context) -> who { state: Room };
    < journal -> talk >
}

#[derive(Serialize, Deserialize)]
enum Command {
    /// Sends every open session the caller's name, padded to this length.
    Shout(usize),
    /// Sets a timer that is overdue.
    Remind,
    Panic,
    /// Sends a message that depends on the order of a hash set.
    Waver,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Who(Option<Caller>, Option<Session>);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Room {
    open: BTreeMap<Session, Option<Caller>>,
    closed: Vec<(Session, CloseReason)>,
    /// How many calls each caller has made in each session, and what timers have seen.
    seen: BTreeMap<String, u64>,
}

stored_as_json!(Command, Who);
state_as_json!(Room);

impl Room {
    fn talk(&mut self, command: &Command, context: &mut Context) -> Who {
        let who = Who(context.caller(), context.session());
        assert!(who.1.is_none_or(|session| self.open.get(&session) == Some(&who.0)), "{who:?} isn't open");
        assert!(context.is_from_client());
        *self.seen.entry(format!("{who:?}")).or_default() += 1;
        match *command {
            Command::Shout(width) => {
                let name = who.0.as_ref().map_or("", Caller::name);
                let text = name.to_owned() + &" ".repeat(width.saturating_sub(name.len()));
                self.open.keys().for_each(|session| context.send(*session, &text));
            }
            Command::Remind => context.set_timer_after(0, Duration::ZERO),
            Command::Panic => panic!("as told"),
            Command::Waver => {
                who.1.into_iter().for_each(|to| context.send(to, &HashSet::<u8>::from_iter(0..20)))
            }
        }
        who
    }

    fn on_timer(&mut self, _: u64, context: &mut Context) {
        assert_eq!((context.caller(), context.session(), context.is_from_client()), (None, None, false));
    }

    fn greet(&mut self, event: SessionEvent, context: &mut Context) {
        assert_ne!(context.caller(), Some(Caller::user("poison")));
        if let SessionEvent::Closed(session, reason) = event {
            assert_eq!(self.open.remove(&session), Some(context.caller()));
            self.closed.push((session, reason));
        } else if let Some(session) = context.session() {
            self.open.insert(session, context.caller());
            context.send(session, "hello");
        }
    }
}

fn chat(grace: Duration) -> Builder<Chat<()>> {
    Chat { talk: Room::default() }.service().on_session(Room::greet).sessions(grace).timeout(LONG)
}

fn room(chat: &ChatService) -> Room {
    chat.read(Room::clone)
}

fn enter(chat: &ChatService, name: &str) -> LocalSession<Chat<()>> {
    let session = chat.open_session(Some(Caller::user(name))).expect("opened");
    assert_eq!(next(&session), r#""hello""#);
    session
}

fn next(session: &LocalSession<Chat<()>>) -> String {
    match session.receive(LONG) {
        Ok(Some(Delivery::Message(json))) => json,
        Ok(Some(Delivery::Reply(Ok(_)))) => "reply".to_owned(),
        other => format!("{other:?}"),
    }
}

fn connect(chat: &ChatService, resume: Resume, since: Option<i64>) -> Connection<Chat<()>> {
    let hello = Hello {
        client: 1,
        since,
        caller: Some(Caller::user("anna")),
        session: Some(resume),
        last_reply: None,
    };
    let (runtime, mut connection) = (runtime(), None);
    until("it connects", || {
        connection = runtime.block_on(chat.connect(hello.clone())).ok();
        connection.is_some()
    });
    connection.expect("it has connected")
}

/// Returns the numbers of the replies and the messages that may be sent now, in their order.
fn drain(connection: &mut Connection<Chat<()>>, resume: &mut Resume) -> Vec<String> {
    let (mut replies, mut found) = (Vec::new(), Vec::new());
    let task = &mut Task::from_waker(Waker::noop());
    let _ = connection.poll_replies(task, |number, it| replies.push((number, it.expect("a reply").sequence)));
    for reply in replies.into_iter().map(Some).chain([None]) {
        connection.read_messages(reply.map(|it| it.1), |number, message| {
            (resume.received, resume.time) = (number + 1, message.time);
            found.push(format!("message {number}"));
            true
        });
        found.extend(reply.map(|(number, _)| format!("reply {number}")));
    }
    found
}

fn shout(connection: &mut Connection<Chat<()>>, first: u64, calls: usize) -> Result<(), CallError> {
    connection.try_send(first, 0, Instant::now(), std::iter::repeat_n(&br#"{"Shout":0}"#[..], calls))
}

#[test]
fn callers_are_the_same_in_a_replay_and_get_no_reply_of_another() {
    let (scratch, first) = chat(LONG).fresh();
    let callers = [Caller::user("anna"), Caller::user("ben"), Caller::token("anna"), Caller::token("shop")];
    let call = |chat: &ChatService, caller| chat.request().caller(caller).id("1").call(&Command::Remind);
    let answers = callers.each_ref().map(|caller| call(&first, caller));
    for (caller, answer) in callers.iter().zip(&answers).take(3) {
        assert_eq!(answer.as_ref().map(|it| &it.value), Ok(&Who(Some(caller.clone()), None)));
    }
    assert!(matches!(answers[3], Err(CallError::IdReused { .. })));
    // More identities than the ring has slots.
    let many: Vec<_> = (0..100).map(|it| Caller::user(&it.to_string())).collect();
    let pending: Vec<_> = many.iter().map(|it| first.request().caller(it).send(&Command::Remind)).collect();
    assert!(
        pending
            .into_iter()
            .map(|it| it.and_then(|it| it.wait()).expect("a reply").value.0)
            .eq(many.into_iter().map(Some))
    );
    assert_eq!(first.reply(&Command::Remind), Who(None, None));
    let before = room(&first);
    first.detach();
    let second = chat(LONG).started(&scratch);
    assert_eq!((callers.each_ref().map(|caller| call(&second, caller)), room(&second)), (answers, before));
}

#[test]
fn a_session_outlasts_a_recovery_and_closes_once() {
    let (_scratch, chat) = chat(LONG).fresh();
    let (anna, ben) = (enter(&chat, "anna"), enter(&chat, "ben"));
    anna.send(&Command::Shout(0)).expect("sent");
    chat.snapshot().expect("written");
    assert!(chat.call(&Command::Panic).is_err());
    chat.skip(chat.failed_at()).expect("skipped");
    ben.send(&Command::Shout(0)).expect("sent");
    assert_eq!([(); 3].map(|()| next(&anna)), ["reply", r#""anna""#, r#""ben""#]);
    assert_eq!([(); 3].map(|()| next(&ben)), [r#""anna""#, "reply", r#""ben""#]);
    anna.close();
    assert_eq!(
        (anna.receive(LONG), anna.send(&Command::Remind)),
        (Err(CallError::SessionClosed), Err(CallError::SessionClosed))
    );
    assert_eq!((room(&chat).closed, chat.status().sessions), (vec![(anna.id(), CloseReason::Left)], 1));
}

#[test]
fn a_gateway_waits_for_room_and_can_close_while_the_service_has_failed() {
    let (_scratch, chat) = chat(LONG).log(disruptor_service::Options::new().ring(8)).fresh();
    let anna = enter(&chat, "anna");
    std::thread::scope(|scope| {
        scope.spawn(|| (0..50).for_each(|_| anna.send(&Command::Shout(0)).expect("sent")));
        (0..50).for_each(|_| assert_eq!([(); 2].map(|()| next(&anna)), ["reply", r#""anna""#]));
    });
    assert!(chat.call(&Command::Panic).is_err() && anna.receive(LONG).is_err());
    anna.close();
    chat.skip(chat.failed_at()).expect("skipped");
    assert_eq!(anna.receive(LONG), Err(CallError::SessionClosed));
    assert_eq!(room(&chat).closed, [(anna.id(), CloseReason::Left)]);
}

#[test]
fn after_a_restart_messages_wait_for_the_resent_calls_and_an_absent_client_expires() {
    let scratch = temporary();
    let (first, mut resume) = (chat(LONG).started(&scratch), Resume::default());
    let mut connection = connect(&first, resume, None);
    let since = Some(connection.sequence());
    resume.session = connection.session().map(|(session, _)| session);
    shout(&mut connection, 0, 2).expect("sent");
    first.stop().expect("stopped");

    let second = chat(LONG).started(&scratch);
    let mut connection = connect(&second, resume, since);
    assert_eq!(drain(&mut connection, &mut resume), ["message 0"]);
    shout(&mut connection, 0, 2).expect("sent");
    assert_eq!(drain(&mut connection, &mut resume), ["reply 0", "message 1", "reply 1", "message 2"]);
    second.answer(&Command::Shout(0));
    second.detach();

    for _ in 0..2 {
        let third = chat(Duration::ZERO).started(&scratch);
        until("the session expires", || third.status().sessions == 0);
        let mut connection = connect(&third, resume, since);
        let ending = connection.ending().expect("it is closed");
        assert_eq!((ending.reason, ending.missed), (Some(CloseReason::Expired), Some(1)));
        assert_eq!(
            (shout(&mut connection, 1, 1), shout(&mut connection, 2, 1)),
            (Ok(()), Err(CallError::SessionClosed))
        );
        assert_eq!(
            (drain(&mut connection, &mut resume), room(&third).closed.len()),
            (vec!["reply 1".to_owned()], 1)
        );
    }
    assert_eq!(chat(LONG).replay(&scratch).verify().expect("replayed").difference, None);
}

#[test]
fn a_session_does_not_expire_while_its_client_waits_for_the_service() {
    let (_scratch, chat) = chat(Duration::from_secs(1)).fresh();
    let old = connect(&chat, Resume::default(), None);
    let resume = Resume { session: old.session().map(|(session, _)| session), ..Resume::default() };
    let [(began, has_begun), (end, may_end)] = [(); 2].map(|()| std::sync::mpsc::channel());
    std::thread::scope(|scope| {
        // A query that doesn't return holds up the stage, as a disk that hangs would.
        scope.spawn(|| chat.query(move |_: &Room| began.send(()).is_ok() && may_end.recv().is_ok()));
        has_begun.recv().expect("the query runs");
        let _call = chat.send(&Command::Remind).expect("sent");
        let hello = Hello {
            client: 1,
            caller: Some(Caller::user("anna")),
            session: Some(resume),
            ..Hello::default()
        };
        let mut opening = std::pin::pin!(chat.connect(hello));
        assert!(opening.as_mut().poll(&mut Task::from_waker(Waker::noop())).is_pending());
        drop(old);
        std::thread::sleep(Duration::from_millis(1_500));
        end.send(()).expect("the query waits");
        let opened = runtime().block_on(opening);
        assert_eq!(opened.expect("connected").session().map(|(session, _)| session), resume.session);
    });
}

#[test]
fn a_snapshot_between_the_calls_of_one_message_keeps_their_caller() {
    let (scratch, first) = chat(LONG).fresh();
    let mut connection = connect(&first, Resume::default(), None);
    shout(&mut connection, 0, 3).expect("sent");
    until("the calls are applied", || room(&first).seen.values().sum::<u64>() == 3);
    let mut log = first.log().expect("attached").publisher();
    first.snapshot().expect("written");
    // This is how the log continues a client's calls.
    let continued = disruptor_engine::Message::new(r#""Remind""#).version(0xD15A_17C0);
    log.publish(continued).expect("published").wait().expect("committed");
    drop(log);
    first.detach();
    assert_eq!(Vec::from_iter(room(&chat(LONG).started(&scratch)).seen.into_values()), [4]);
}

#[test]
fn a_client_that_does_not_read_loses_its_session_and_delays_nobody() {
    let (_scratch, chat) = chat(LONG).fresh();
    let (deaf, ben) = (enter(&chat, "deaf"), enter(&chat, "ben"));
    for _ in 0..34 {
        ben.send(&Command::Shout(1 << 20)).expect("sent");
        assert_eq!([(); 2].map(|()| next(&ben).len()), ["reply".len(), (1 << 20) + 2]);
    }
    until("the session closes", || room(&chat).closed == [(deaf.id(), CloseReason::Overflow)]);
    assert!(deaf.receive(LONG) == Err(CallError::SessionClosed) && chat.status().dropped_messages >= 32);
    let ending = deaf.ending().expect("it is over");
    assert!(ending.reason == Some(CloseReason::Overflow) && ending.missed >= Some(31), "{ending:?}");
}

#[test]
fn a_program_that_seeds_its_random_numbers_gets_separate_sessions() {
    let (_scratch, chat) = chat(LONG).fresh();
    let [anna, ben] = ["anna", "ben"].map(|name| {
        fastrand::seed(1);
        chat.open_session(Some(Caller::user(name))).expect("opened")
    });
    assert_ne!(anna.id(), ben.id());
}

#[test]
fn a_handler_that_panics_can_be_skipped_and_a_service_without_sessions_says_so() {
    let (scratch, plain) = Chat { talk: Room::default() }.service().fresh();
    assert!(matches!(plain.open_session(None), Err(CallError::Invalid { .. })));
    drop(plain);
    let chat = chat(LONG).started(&scratch);
    assert!(matches!(chat.open_session(Some(Caller::user("poison"))), Err(CallError::Failed(_))));
    chat.skip(0).expect("skipped");
    enter(&chat, "anna").send(&Command::Remind).expect("sent");
    until("only the skipped session is left", || {
        room(&chat).closed.len() == 1 && chat.status().sessions == 1
    });
}

#[test]
fn two_hundred_simulated_clients_get_their_own_messages_once() {
    let report = Simulation::new(
        || chat(Duration::from_secs(1)),
        |random| if random.number(0..4) == 0 { Command::Shout(0) } else { Command::Remind },
    )
    .clients((0..200).map(|it| Caller::user(&format!("user {it}"))))
    .check("the reply names the caller", |view| {
        view.call().is_none_or(|(_, who)| *who == Who(view.caller(), view.session()) && who.1.is_some())
    })
    .steps(1_000)
    .seeds(testkit::seeds(0..4))
    .assert();
    assert!(report.sessions > 800 && report.messages > 100 && report.failovers > 50, "{report:?}");
}

#[test]
fn a_simulation_finds_a_nondeterministic_message_and_replays_its_case() {
    let simulation = || Simulation::new(|| chat(LONG), |_| Command::Waver);
    let found = simulation().run().expect_err("the order differs");
    assert!(found.fault == Fault::Nondeterminism && found.description.contains("to session"), "{found}");
    assert!(
        found.case.to_string().starts_with("client ")
            && simulation().replay(&found.case.to_string()).is_err()
    );
}
