//! The server inside the tokio runtime of another program.

use std::time::Duration;

use disruptor_server::pipeline::{Event, Verdict};
use disruptor_server::{Error, Server, try_file};
use testkit::{within, write_file};
use tokio::runtime::Builder;
use tokio::sync::{mpsc, oneshot};

use crate::client::{EVENTS, Json, Requests, local, new_directory, start, start_fresh};

const TIMEOUT: Duration = Duration::from_secs(60);

fn in_each_runtime(test: impl AsyncFn() + Send + 'static) {
    within("the test has ended in both runtimes", move || {
        for builder in [&mut Builder::new_current_thread(), Builder::new_multi_thread().worker_threads(1)] {
            builder.build().expect("a runtime").block_on(test());
        }
    });
}

#[test]
fn a_server_starts_reloads_stops_and_is_dropped_inside_a_runtime() {
    in_each_runtime(async || {
        let (scratch, server) = start_fresh();
        server.curl(EVENTS, "1").expect(200);
        server.reload().expect("reloaded");
        // A server that fails to start also drops its own runtime, which must not panic inside this one.
        let taken = Server::builder().bind(server.address().to_string()).data(&scratch).start();
        assert!(matches!(taken, Err(Error::Bind { .. })), "{taken:?}");
        server.stop(TIMEOUT).expect("stopped");

        let server = start(&scratch);
        assert_eq!(server.get(EVENTS).lines().len(), 1);
        drop(server);
    });
}

#[test]
fn an_awaited_stop_lets_a_stage_finish_that_waits_for_a_task() {
    in_each_runtime(async || {
        let scratch = new_directory();
        let (ask, mut questions) = mpsc::unbounded_channel();
        let builder = local(&scratch).stage("ask", move || {
            let ask = ask.clone();
            move |_: &Event<'_>| {
                let (reply, verdict) = oneshot::channel::<Verdict>();
                ask.send(reply).expect("the test listens");
                Ok(verdict.blocking_recv()?)
            }
        });
        let server = builder.start_async().await.expect("started");
        let definition = r#"{"name": "orders", "flow": "< journal -> ask >"}"#;
        server.curl("/api/v1/disruptor", definition).expect(201);
        server.curl(EVENTS, "1").expect(200);
        let reply = questions.recv().await.expect("the stage asks");
        // `stop_async` is polled first, so the stage gets its reply only if the shutdown doesn't block this
        // thread.
        let (stopped, replied) =
            tokio::join!(biased; server.stop_async(TIMEOUT), async { reply.send(Verdict::Pass) });
        assert!(stopped.is_ok() && replied.is_ok(), "{stopped:?}");
    });
}

#[test]
fn examples_run_inside_a_runtime() {
    in_each_runtime(async || {
        let scratch = new_directory();
        let file = scratch.join("orders.yaml");
        let text = "name: orders\nstages: {check: {filter: '. > 0'}}\n\
                    examples: [{given: [0], rejects: {check: [check]}}]\n";
        write_file(&file, text);
        let results = try_file(&file, &scratch.join("data")).expect("tried");
        assert!(results[0].1[0].differences.is_empty(), "{results:?}");
    });
}
