//! The agents of a program that embeds the server.

use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use crate::client::{Json, Requests, Starting, local, new_directory};
use disruptor_engine::{AgentOptions, Context, Engine};

#[test]
fn agents_of_the_program_are_listed_and_restarted() {
    let scratch = new_directory();
    let (created, creations) = channel();
    let risk = AgentOptions::new("risk", move || {
        created.send(()).expect("the test waits");
        |_: &u64, _: &mut Context<'_, u64>| Ok(())
    });
    let engine = Arc::new(Engine::<u64>::builder().agent(risk).start().expect("started"));
    let server = local(&scratch).agents(Arc::clone(&engine));
    let server = server.started();
    let agent = || server.get("/api/v1/agents").ok_json()[0].clone();
    assert_eq!((&agent()["name"], &agent()["state"]), (&"risk".into(), &"running".into()));
    creations.recv_timeout(Duration::from_secs(60)).expect("it was created");
    server.send("POST /api/v1/agents/risk/restart", b"").expect(202);
    creations.recv_timeout(Duration::from_secs(60)).expect("it was created anew");
    let missing = server.send("POST /api/v1/agents/rsk/restart", b"").expect(404);
    assert!(missing.text().contains("choose from `risk`"), "{}", missing.text());

    server.stop(Duration::from_secs(60)).expect("stopped");
    let mut engine = Arc::into_inner(engine).expect("the server has given it back");
    engine.stop(Duration::from_secs(60)).expect("stopped");
}
