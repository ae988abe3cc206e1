//! How the `http` stage treats its target.

use std::net::TcpListener;
use std::path::Path;
use std::sync::mpsc::channel;
use std::thread;

use disruptor_server::pipeline::Pipeline;
use testkit::{LONG, within};

use crate::target::Target;
use crate::{
    allowing, await_error, calling, create, first_stage, new_directory, process, publish, settle, stop,
};

fn notify(directory: &Path, target: &Target, more: &str) -> Pipeline {
    let stage = format!("url: '{}', max_backoff: 1 ms, {more}", target.url());
    create(
        directory,
        &format!("name: orders\nstages: {{notify: {{http: {{{stage}}}}}}}"),
        &allowing(&[target]),
    )
}

#[test]
fn requests_share_a_connection_and_have_one_content_type() {
    within("requests share a connection and have one content type", || {
        let scratch = new_directory();
        let target =
            Target::start(|request| if request.body == "3" { "400 Bad" } else { "200 OK" }.to_owned());
        let pipeline = notify(&scratch, &target, "headers: {Content-Type: text/a, content-type: text/a}");
        process(&pipeline, 0..10);
        let requests = target.rest();
        assert_eq!(requests.len(), 10);
        for request in requests {
            assert_eq!((request.connection, request.header("content-type")), (0, Some("text/a")));
            assert_eq!(request.head.to_lowercase().matches("content-type").count(), 1);
        }
    });
}

#[test]
fn batch_comes_again_whole_when_the_target_is_busy() {
    within("a batch comes again whole when the target is busy", || {
        let scratch = new_directory();
        let mut statuses = ["429 Too Many Requests\r\nretry-after: 0", "503 Unavailable"].into_iter();
        let target = Target::start(move |_| statuses.next().unwrap_or("200 OK").to_owned());
        let pipeline = notify(&scratch, &target, "batch: 50, attempts: 1");
        pipeline.stop(LONG);
        publish(&pipeline, 0..50);
        pipeline.start();
        settle(&pipeline);
        let sizes: Vec<_> = target.rest().iter().map(|request| request.body.lines().count()).collect();
        assert_eq!(sizes, [50, 50, 50]);
    });
}

#[test]
fn retry_after_outlasts_the_backoff_and_does_not_delay_a_stop() {
    for status in ["429 Too Many Requests", "502 Bad Gateway", "409 Conflict"] {
        within("`Retry-After` outlasts the backoff, and doesn't delay a stop", move || {
            let scratch = new_directory();
            let asking = Target::start(move |_| format!("{status}\r\nretry-after: 3000"));
            let waiting = notify(&scratch.join("waiting"), &asking, "");
            publish(&waiting, 0..1);
            await_error(&waiting, status);
            // To let time pass, wait until a second stage with the same backoff, whose target sends no
            // `Retry-After`, has made five attempts.
            let silent = Target::start(|_| "503 Unavailable".to_owned());
            let trying = notify(&scratch.join("trying"), &silent, "");
            publish(&trying, 0..1);
            (0..5).for_each(|_| drop(silent.next()));
            assert_eq!((asking.rest().len(), first_stage(&waiting).failed), (1, 0));
            stop(&waiting);
        });
    }
}

#[test]
fn event_that_breaks_the_connection_uses_up_its_attempts() {
    within("an event that breaks the connection uses up its attempts", || {
        let scratch = new_directory();
        let target = Target::start(|request| if request.body == "1" { "" } else { "200 OK" }.to_owned());
        let pipeline = notify(&scratch, &target, "attempts: 3");
        process(&pipeline, 0..3);
        let bodies: Vec<_> = target.rest().into_iter().map(|request| request.body).collect();
        assert_eq!(bodies, ["0", "1", "1", "1", "2"]);
        assert_eq!(first_stage(&pipeline).failed, 1);
    });
}

#[test]
fn connection_that_is_closed_as_it_is_reused_costs_no_attempt() {
    within("a connection that is closed as it is reused costs no attempt", || {
        let scratch = new_directory();
        let mut last = None;
        let target = Target::start(move |request| {
            if last.replace(request.connection) == Some(request.connection) { "" } else { "200 OK" }
                .to_owned()
        });
        let pipeline = notify(&scratch, &target, "attempts: 1");
        process(&pipeline, 0..3);
        let status = first_stage(&pipeline);
        assert_eq!((status.handled, status.failed), (3, 0));
    });
}

#[test]
fn target_that_never_completes_a_connection_costs_no_attempt() {
    within("a target that never completes a connection costs no attempt", || {
        let scratch = new_directory();
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("it has one");
        let (sender, connections) = channel();
        thread::spawn(move || listener.incoming().try_for_each(|connection| sender.send(connection)));
        let kinds = calling(address);
        // Nobody answers the TLS handshake, so connecting times out.
        let stage = format!("{{url: 'https://{address}/', timeout: 50 ms, attempts: 1, max_backoff: 1 ms}}");
        let pipeline = create(&scratch, &format!("name: a\nstages: {{b: {{http: {stage}}}}}"), &kinds);
        publish(&pipeline, 0..1);
        let _open: Vec<_> = connections.iter().take(3).collect();
        await_error(&pipeline, "cannot reach the target");
        assert_eq!(first_stage(&pipeline).failed, 0);
    });
}

#[test]
fn proxy_without_a_backend_counts_as_down() {
    within("a proxy without a backend counts as down", || {
        let scratch = new_directory();
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("it has one");
        thread::spawn(move || listener.incoming().for_each(drop));
        let kinds = calling(address);
        let text = format!("name: a\nstages: {{b: {{http: {{url: 'http://{address}/'}}}}}}");
        let pipeline = create(&scratch, &text, &kinds);
        publish(&pipeline, 0..1);
        await_error(&pipeline, "cannot reach the target: io: it closes connections before");
    });
}
