//! Backups of running servers, and what a restore makes of them.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use disruptor_client::api::backup::{Bounds, FORMAT, Kind, Record, push_item};
use disruptor_client::api::build;
use disruptor_client::backup::{Backup, BackupReport, BackupRequest};
use disruptor_client::{Client, Code, Pipeline, PipelineState};
use disruptor_server::{DataDirectory, Role, Server, Token};
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::{http, until};

use super::{listen, read_request};

/// A server, with a directory for its data and its backups.
struct Site {
    client: Client,
    server: Server,
    scratch: TempDir,
}

impl Site {
    fn new() -> Self {
        Self::with(tempfile::tempdir().expect("a directory"), json!({}))
    }

    fn with_orders(events: std::ops::Range<i64>) -> Self {
        let site = Self::new();
        site.create(json!({"name": "orders"}));
        site.publish("orders", events);
        site
    }

    fn with(scratch: TempDir, config: Value) -> Self {
        let file = scratch.path().join("config.json");
        fs::write(&file, config.to_string()).expect("written");
        let builder = Server::builder().bind("127.0.0.1:0").data(scratch.path().join("data")).config(file);
        let server = builder.start().expect("started");
        Self { client: Client::new(server.address().to_string()).expect("an address"), server, scratch }
    }

    fn pipeline(&self, name: &str) -> Pipeline {
        self.client.pipeline(name)
    }

    fn backup(&self) -> BackupRequest {
        self.client.backup(self.path("backups"))
    }

    fn list(&self) -> Vec<u64> {
        Backup::list(self.path("backups")).expect("listed")
    }

    /// Restarts the server, and changes its data directory while it is stopped.
    fn restart(self, change: impl FnOnce(&Path)) -> Self {
        self.server.stop(testkit::LONG).expect("stopped");
        change(&self.scratch.path().join("data"));
        Self::with(self.scratch, json!({}))
    }

    fn path(&self, inside: &str) -> PathBuf {
        self.scratch.path().join(inside)
    }

    fn create(&self, definition: Value) {
        self.client.create_from(definition.to_string()).expect("created");
    }

    fn publish(&self, pipeline: &str, events: std::ops::Range<i64>) {
        self.pipeline(pipeline).publish_all(events).expect("published");
    }

    fn data(&self, pipeline: &str) -> Vec<i64> {
        self.pipeline(pipeline).read().events().map(|event| event.expect("read").data).collect()
    }

    fn lines(&self, pipeline: &str) -> Vec<Vec<u8>> {
        let mut lines = self.pipeline(pipeline).read().lines();
        std::iter::from_fn(|| lines.next_line().expect("read").map(|(_, line)| line.to_vec())).collect()
    }

    fn wait_for_stages(&self, pipeline: &str) {
        let stages = || self.pipeline(pipeline).get().expect("details").status.stages;
        until("the stages catch up", || stages().iter().all(|stage| stage.lag == 0));
    }

    fn back_up(&self) -> BackupReport {
        let report = self.backup().run().expect("a backup");
        assert!(report.failures.is_empty(), "{report:?}");
        report
    }

    fn open(&self, number: u64) -> Backup {
        Backup::open_number(self.path("backups"), number).expect("a backup")
    }

    /// Restores a backup into a new server.
    fn restored(&self, number: u64) -> Self {
        let other = Self::new();
        other.client.restore(&self.open(number)).run().expect("restored");
        other
    }

    fn files(&self) -> Vec<PathBuf> {
        let mut files: Vec<_> =
            fs::read_dir(self.path("backups/data")).expect("listed").flatten().map(|it| it.path()).collect();
        files.sort();
        files
    }

    fn send(&self, request: &str, headers: &[&str], body: &[u8]) -> http::Response {
        http::call(self.server.address(), request, headers, body)
    }

    /// Returns a client whose requests pass through a proxy. Before each request, the proxy calls `before`
    /// with the request's head. `before` returns how many bytes of the response the proxy delivers.
    fn proxied(&self, before: impl Fn(&str) -> u64 + Send + Sync + 'static) -> Client {
        let address = self.server.address();
        let proxy = listen(move |mut client, _| {
            let head = String::from_utf8(read_request(&client)).expect("UTF-8");
            let (limit, mut server) = (before(&head), TcpStream::connect(address).expect("connected"));
            server.write_all(head.replacen("\r\n", "\r\nConnection: close\r\n", 1).as_bytes()).expect("sent");
            let _ = std::io::copy(&mut server.take(limit), &mut client);
        });
        Client::new(proxy.to_string()).expect("an address")
    }

    /// Takes a backup, and calls `act` just before the first request whose head contains `text`.
    fn back_up_with(&self, text: &'static str, act: impl FnOnce(&Client) + Send + 'static) -> BackupReport {
        let (act, client) = (Arc::new(Mutex::new(Some(act))), self.client.clone());
        let pending = Arc::clone(&act);
        let proxied = self.proxied(move |head| {
            let act = act.lock().expect("no panic").take_if(|_| head.contains(text));
            act.into_iter().for_each(|act| act(&client));
            u64::MAX
        });
        let report = proxied.backup(self.path("backups")).run().expect("a backup");
        assert!(pending.lock().expect("no panic").is_none() && report.failures.is_empty(), "{report:?}");
        report
    }
}

fn numbers(range: std::ops::Range<i64>) -> Vec<i64> {
    range.collect()
}

#[test]
#[ignore = "takes several seconds"]
fn backups_under_load_restore_to_prefixes_with_matching_positions() {
    let site = Site::new();
    site.create(json!({"name": "even"}));
    let check = json!({"map": "if . % 100 == 1 then error(\"unlucky\") else . end"});
    let stages = json!({"check": check, "split": {"route": {"when": ". % 2 == 0", "to": "even"}}});
    site.create(json!({"name": "all", "flow": "< check -> split >", "stages": stages}));
    let (stops, all) = (Arc::new(AtomicBool::new(false)), site.pipeline("all"));
    let load = thread::spawn({
        let (stops, all) = (Arc::clone(&stops), all.clone());
        move || {
            for first in (0_i64..).step_by(20).take_while(|_| !stops.load(Ordering::Relaxed)) {
                all.message().id(format!("batch-{first}")).publish_all(first..first + 20).expect("published");
            }
        }
    });
    let next = || all.get().expect("details").next;
    let backups = [(); 4].map(|()| {
        let before = next();
        until("more events", || next() > before + 200);
        (next(), site.back_up().number)
    });
    stops.store(true, Ordering::Relaxed);
    load.join().expect("no panic");
    site.wait_for_stages("all");

    for (acknowledged, number) in backups {
        let other = Site::new();
        other.client.restore(&site.open(number)).stopped(true).run().expect("restored");
        let restored = other.pipeline("all");
        let details = restored.get().expect("details");
        assert!(details.next >= acknowledged && details.status.state == PipelineState::Stopped);
        ["all", "even"].iter().for_each(|name| assert!(site.lines(name).starts_with(&other.lines(name))));
        let [check, split] = [0, 1].map(|index| &details.status.stages[index]);
        assert!(split.position <= check.position && check.position as i64 <= details.next, "{details:?}");
        assert_eq!((check.counts.dead, check.counts.uncounted), ((check.position + 98) / 100, 0));
        let routed = other.data("even");
        assert!(routed.len() as u64 >= split.position.div_ceil(2) && routed.last() < Some(&details.next));

        restored.start().expect("started");
        other.wait_for_stages("all");
        assert_eq!(other.data("even"), (0..details.next).step_by(2).collect::<Vec<_>>());
        let dead: Vec<_> = restored.dead_letters().map(|it| it.expect("read").event.sequence).collect();
        assert_eq!(dead, (1..details.next).step_by(100).collect::<Vec<_>>());
        assert!(restored.message().id("batch-20").publish_all(20..40).expect("known").duplicate);
    }
}

#[test]
fn a_route_neither_loses_nor_invents_events_whenever_they_arrive() {
    for request in
        ["target/events", "source/events", "target/state", "source/state", "target/end", "source/end"]
    {
        let site = Site::new();
        site.create(json!({"name": "target"}));
        site.create(json!({"name": "source", "stages": {"copy": {"route": {"to": "target"}}}}));
        site.publish("source", 0..3);
        site.back_up_with(request, |client| {
            let source = client.pipeline("source");
            source.publish_all(3..6).expect("published");
            until("the events are routed", || source.get().is_ok_and(|it| it.status.stages[0].lag == 0));
        });
        let other = site.restored(1);
        other.wait_for_stages("source");
        assert_eq!([other.data("source"), other.data("target")], [numbers(0..6), numbers(0..6)], "{request}");
    }
}

#[test]
fn later_backups_copy_only_what_is_new_and_leave_idle_pipelines_idle() {
    let site =
        Site::with(tempfile::tempdir().expect("a directory"), json!({"server": {"idle_timeout": "50 ms"}}));
    site.create(json!({"name": "orders", "stages": {"check": {"map": "1 / ."}}}));
    site.publish("orders", 0..2_000);
    site.wait_for_stages("orders");
    site.pipeline("orders").dead_letters().for_each(|it| drop(it.expect("read")));
    let is_idle = || site.client.metrics().expect("metrics").contains("pipeline_idle{pipeline=\"orders\"} 1");
    until("the pipeline is idle", is_idle);
    let (first, files) = (site.back_up(), site.files());
    assert!(is_idle() && first.pipelines[0].dead_letters() == 1);
    assert_eq!((site.back_up().written_bytes, site.files()), (0, files.clone()));

    site.pipeline("orders").dismiss(0).expect("dismissed");
    site.publish("orders", 2_000..2_010);
    assert!(site.back_up().written_bytes < first.written_bytes / 10);
    for (number, events, open_letters) in [(1, 2_000, 1), (3, 2_010, 0)] {
        let other = site.restored(number);
        assert_eq!(other.data("orders"), numbers(0..events));
        assert_eq!(other.pipeline("orders").dead_letters().count(), open_letters);
    }

    let reader = site.open(1);
    let take = || site.backup().full(true).keep(1).run().expect("a backup");
    assert!(take().warnings[0].contains("being read") && reader.verify(&reader.pipelines()[0]).is_ok());
    drop(reader);
    assert!(take().written_bytes > first.written_bytes);
    assert_eq!((site.list(), site.files().len()), (vec![5], 3));
    assert_eq!(site.restored(5).data("orders"), numbers(0..2_010));
}

#[test]
fn deleted_and_recreated_pipelines_never_mix_with_their_earlier_events() {
    let site = Site::new();
    let recreate = |client: &Client, events| {
        client.pipeline("orders").delete().expect("deleted");
        client.create_from("name: orders").expect("created");
        client.pipeline("orders").publish_all::<i64>(events).expect("published");
    };
    ["orders", "other"].iter().for_each(|name| site.create(json!({"name": name})));
    site.publish("orders", 0..5);
    site.back_up();
    recreate(&site.client, 10..20);
    assert!(site.back_up().warnings[0].contains("replaced or lost on the server: `orders`"));
    site.back_up_with("orders/end", move |client| recreate(client, 30..42));
    let report =
        site.back_up_with("orders/state", |client| client.pipeline("orders").delete().expect("deleted"));
    assert!(report.warnings[0].contains("deleted") && site.open(4).pipelines().len() == 1);
    // The server may have lost these pipelines, so their last copies outlive `keep`.
    let prune = |all| site.backup().keep(1).remove_deleted(all).run().expect("a backup");
    assert_eq!((prune(false).warnings.len(), site.list()), (3, vec![1, 2, 3, 5]));
    for (number, events) in [(1, 0..5), (2, 10..20), (3, 30..42)] {
        assert_eq!(site.restored(number).data("orders"), numbers(events));
    }
    assert_eq!((prune(true).warnings.len(), site.list(), site.files().len()), (0, vec![6], 1));
}

#[test]
fn keep_spares_the_last_copy_of_a_definition_and_of_lost_dead_letters() {
    let site = Site::new();
    ["empty", "orders"].iter().for_each(|name| site.create(json!({"name": name})));
    site.publish("orders", 0..2);
    let reject = |site: &Site, reason| {
        let group = site.pipeline("orders").group("work");
        group.create(&Default::default()).expect("created");
        let pulled = group.pull::<i64>(1, Duration::ZERO).expect("pulled");
        assert_eq!(group.reject(&pulled.sequences(), pulled.lease, reason).expect("rejected").accepted, 1);
    };
    let prune = |site: &Site, is_full| {
        let report = site.backup().keep(1).full(is_full).run().expect("a backup");
        (site.list(), report.warnings.join("\n"))
    };
    site.back_up();
    site.pipeline("empty").delete().expect("deleted");
    reject(&site, "first");
    assert_eq!(prune(&site, false).0, [1, 2]);
    assert_eq!(prune(&site, true).0, [1, 3], "a full copy of the same history replaces the previous one");

    let site = site.restart(|data| fs::remove_dir_all(data.join("orders/stream/dead")).expect("removed"));
    reject(&site, "second");
    let (numbers, warnings) = prune(&site, false);
    assert!(numbers == [1, 3, 4] && warnings.contains("lost dead letters of `orders`"), "{warnings}");
    assert_eq!(prune(&site, false).0, [1, 3, 5]);
}

#[test]
fn retention_between_and_during_backups_leaves_no_gap() {
    let site = Site::new();
    let definition = |retention| json!({"name": "orders", "retention": retention}).to_string();
    let expire_and_publish = move |client: &Client, events: std::ops::Range<i64>| {
        let orders = client.pipeline("orders");
        orders.publish_all(events.start - 2..events.start).expect("published");
        orders.force().change_to(definition("1 ms")).expect("changed");
        until("all events expire", || orders.get().is_ok_and(|it| it.first == it.next));
        orders.change_to(definition("all")).expect("changed");
        orders.publish_all(events).expect("published");
    };
    site.create(json!({"name": "orders"}));
    site.publish("orders", 0..8);
    site.back_up();
    expire_and_publish(&site.client, 10..18);
    site.back_up();
    site.back_up_with("orders/state", move |client| expire_and_publish(client, 20..28));
    site.back_up_with("orders/end", move |client| expire_and_publish(client, 30..38));
    for (number, events) in [(1, 0..8), (2, 10..18), (3, 20..28), (4, 30..38)] {
        let other = site.restored(number);
        assert_eq!(other.pipeline("orders").get().expect("details").first, events.start);
        assert_eq!(other.data("orders"), numbers(events));
    }

    // Retention explains all missing events. The last definition is new, so it is no rollback either.
    let orders = site.pipeline("orders");
    orders.force().change_to(definition("1 ms")).expect("changed");
    until("all events expire", || orders.get().is_ok_and(|it| it.first == it.next));
    site.backup().keep(1).run().expect("a backup");
    assert_eq!(site.list(), [5]);
}

#[test]
fn keep_spares_a_definition_that_was_rolled_back_and_segments_that_were_removed_by_hand() {
    let site = Site::new();
    let definition = |retention| json!({"name": "orders", "retention": retention});
    let change = |site: &Site, retention| {
        site.pipeline("orders").force().change_to(definition(retention).to_string()).expect("changed");
    };
    let prune = |site: &Site| {
        site.backup().keep(1).run().expect("a backup");
        site.list()
    };
    site.create(definition("1 h"));
    assert_eq!(prune(&site), [1]);
    change(&site, "2 h");
    assert_eq!(prune(&site), [2], "an edit replaces the definition");
    change(&site, "1 h");
    assert_eq!(prune(&site), [2, 3]);

    // The disk goes back to a definition that no backup has seen.
    let site = site.restart(|data| {
        let path = data.join("orders/pipeline.json");
        let text = fs::read_to_string(&path).expect("read");
        fs::write(&path, text.trim_end().replace("\"1", "\"3")).expect("written");
        let file = fs::File::open(&path).expect("opened");
        file.set_modified(std::time::UNIX_EPOCH).expect("set");
    });
    assert_eq!(prune(&site), [2, 3, 4]);

    (0..3).for_each(|_| _ = site.pipeline("orders").publish(&"x".repeat(200_000)).expect("published"));
    assert_eq!(prune(&site), [2, 3, 5]);
    let site = site.restart(|data| {
        for number in [1, 2] {
            fs::remove_file(data.join(format!("orders/stream/journal/{number:020}.segment")))
                .expect("removed");
        }
        // With this file, the journal would report the loss itself.
        fs::remove_file(data.join("orders/stream/journal/progress")).expect("removed");
    });
    assert_eq!(prune(&site), [2, 3, 5, 6]);
}

#[test]
fn events_that_expired_before_the_retention_was_lifted_are_not_lost() {
    let site = Site::new();
    let definition = |retention| json!({"name": "orders", "retention": retention});
    site.create(definition("1 h"));
    site.publish("orders", 0..8);
    site.back_up();
    let orders = site.pipeline("orders");
    orders.force().change_to(definition("1 ms").to_string()).expect("changed");
    until("all events expire", || orders.get().is_ok_and(|it| it.first == it.next));
    orders.change_to(definition("all").to_string()).expect("changed");
    let report = site.backup().keep(1).run().expect("a backup");
    assert_eq!((report.warnings, site.list()), (vec![], vec![2]));
}

#[test]
fn a_broken_connection_is_resumed_and_a_second_backup_is_refused() {
    let site = Site::new();
    site.create(json!({"name": "orders"}));
    site.pipeline("orders").publish_all(vec!["x".repeat(600_000); 5]).expect("published");
    let (direct, directory, requests) =
        (site.client.clone(), site.path("backups"), Arc::new(Mutex::new(vec![])));
    let seen = Arc::clone(&requests);
    let client = site.proxied(move |head| {
        if head.contains("/events") {
            seen.lock().expect("no panic").push(head.contains("last="));
            assert!(direct.backup(&directory).run().is_err_and(|it| it.text().contains("another backup")));
        }
        2_000_000
    });
    let report = client.backup(site.path("backups")).run().expect("a backup");
    assert!(report.written_bytes < 3_100_000 && *requests.lock().expect("no panic") == [false, true]);
    assert_eq!(site.restored(1).lines("orders"), site.lines("orders"));
}

#[test]
fn connected_pipelines_keep_their_previous_copies_if_one_of_them_fails() {
    let site = Site::new();
    ["target", "alone"].iter().for_each(|name| site.create(json!({"name": name})));
    site.create(json!({"name": "source", "stages": {"copy": {"route": {"to": "target"}}}}));
    site.back_up();
    ["source", "alone"].iter().for_each(|name| site.publish(name, 0..3));
    let site = site.restart(|data| fs::write(data.join("target/pipeline.json"), "{").expect("written"));

    let client = Client::builder(site.client.url()).retry_for(Duration::ZERO).build().expect("an address");
    let report = client.backup(site.path("backups")).run().expect("a backup");
    assert_eq!(report.failures.iter().map(|it| &it.0).collect::<Vec<_>>(), ["target", "source"]);
    let ends = |number| site.open(number).pipelines().iter().map(|it| it.sequences().end).collect::<Vec<_>>();
    assert_eq!(ends(2), [3, 0, 0]);
    let error = client.backup(site.path("backups")).pipeline("source").run().expect_err("nothing is copied");
    assert!(error.text().contains("`target`"), "{error}");
    site.publish("alone", 3..4);
    assert!(
        client.backup(site.path("backups")).pipeline("alone").run().expect("a backup").failures.is_empty()
    );
    assert_eq!(ends(3), [4, 0, 0]);
}

#[test]
fn damage_is_found_before_anything_is_restored_and_existing_pipelines_stay() {
    let site = Site::new();
    ["a", "b"].iter().for_each(|name| site.create(json!({"name": name, "stages": {"s": {"map": "1 / ."}}})));
    ["a", "b"].iter().for_each(|name| site.publish(name, 0..3));
    ["a", "b"].iter().for_each(|name| site.wait_for_stages(name));
    site.back_up();
    let (other, files) = (Site::new(), site.files());
    let restore =
        || Backup::open(site.path("backups")).and_then(|backup| other.client.restore(&backup).run());
    for (index, file) in files.iter().chain([&site.path("backups/backups/000001.json")]).enumerate() {
        let intact = fs::read(file).expect("read");
        let mut flipped = intact.clone();
        flipped[intact.len() - 30] ^= 1;
        let swapped = fs::read(&files[(index + 3) % files.len()]).expect("read");
        for damaged in [flipped, swapped, intact[..intact.len() - 1].to_vec(), Vec::new()] {
            fs::write(file, damaged).expect("written");
            let error = restore().expect_err("it is damaged").text();
            assert!(error.contains(file.to_str().expect("UTF-8")) || error.contains("invalid"), "{error}");
        }
        fs::write(file, intact).expect("written");
    }
    other.create(json!({"name": "b"}));
    assert_eq!(restore().expect_err("`b` exists").code(), Some(Code::Conflict));
    assert_eq!(other.client.pipelines().expect("listed").len(), 1);
    other.client.restore(&site.open(1)).skip_existing(true).run().expect("restored");
    assert_eq!([other.data("a"), other.data("b")], [numbers(0..3), vec![]]);

    files.iter().for_each(|file| fs::remove_file(file).expect("removed"));
    assert_eq!(
        site.restored(site.back_up().number).data("b"),
        numbers(0..3),
        "missing files are copied again"
    );
}

#[test]
fn a_reader_resumes_only_within_the_restored_events() {
    let site = Site::with_orders(0..2);
    site.back_up();
    site.publish("orders", 2..4);
    let ids = [0, 1, 2, 3].map(|from| {
        let request = format!("GET /api/v1/disruptor/orders/events?from={from}&limit=1 HTTP/1.0");
        let event = site.send(&request, &["Accept: text/event-stream"], b"");
        event.text().lines().rev().find_map(|line| line.strip_prefix("id: ")).expect("an id").to_owned()
    });
    let between = site.restored(1);
    between.publish("orders", 12..15);
    let other = between.restored(between.back_up().number);
    let resume = |id| {
        let header = format!("Last-Event-ID: {id}");
        other.send("GET /api/v1/disruptor/orders/events", &[&header], b"").text().to_owned()
    };
    assert!(resume(&ids[1]).contains("\"data\":12"), "{}", resume(&ids[1]));
    assert!(resume(&ids[2]).contains("pipeline_replaced") && resume(&ids[3]).contains("pipeline_replaced"));
}

#[test]
fn a_consumer_group_resumes_with_exactly_its_unacknowledged_events() {
    let site = Site::with_orders(0..6);
    let group = site.pipeline("orders").group("billing");
    group.create(&serde_json::from_value(json!({"ack_wait": "1 h"})).expect("settings")).expect("created");
    let old = group.pull::<i64>(4, Duration::ZERO).expect("pulled");
    group.ack(&[0, 2], old.lease).expect("acknowledged");
    site.back_up();
    group.ack(&[1, 3], old.lease).expect("acknowledged");

    let (other, mut received) = (site.restored(1), Vec::new());
    let group = other.pipeline("orders").group("billing");
    while group.status().expect("a status").lag > 0 {
        let pulled = group.pull::<i64>(10, Duration::from_millis(100)).expect("pulled");
        let sequences: Vec<_> = pulled.events.iter().map(|event| event.sequence).collect();
        assert_eq!(group.ack(&sequences, old.lease).expect("a response").accepted, 0);
        group.ack(&sequences, pulled.lease).expect("acknowledged");
        received.extend(sequences);
    }
    received.sort_unstable();
    assert_eq!(received, [1, 3, 4, 5]);
}

#[test]
fn a_file_input_resumes_without_duplicates() {
    let logs = tempfile::tempdir().expect("a directory");
    let file = logs.path().join("orders.ndjson");
    let allowed =
        || Site::with(tempfile::tempdir().expect("a directory"), json!({"allow": {"read": [logs.path()]}}));
    fs::write(&file, "0\n1\n").expect("written");
    let site = allowed();
    site.create(json!({"name": "orders", "inputs": {"log": {"file": {"path": file}}}}));
    until("the lines are published", || site.data("orders").len() == 2);
    site.back_up();
    fs::File::options().append(true).open(&file).and_then(|mut it| it.write_all(b"2\n")).expect("appended");

    let error = Site::new().client.restore(&site.open(1)).run().expect_err("the path isn't allowed");
    assert!(error.text().contains("pipeline `orders`: this server may not read"), "{error}");
    let other = allowed();
    other.client.restore(&site.open(1)).run().expect("restored");
    until("the new line is published", || other.data("orders").contains(&2));
    assert_eq!(other.data("orders"), numbers(0..3));
}

#[test]
fn secrets_need_the_role_admin_and_only_the_owner_can_read_them() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (config, backups) = (scratch.path().join("config.json"), scratch.path().join("backups"));
    let hook = json!({"http": {"url": "http://127.0.0.1:1/", "headers": {"authorization": "hunter2"}}});
    let pipelines = json!([{"name": "orders", "stages": {"hook": hook}}]);
    let text = json!({"pipelines": pipelines, "allow": {"targets": ["127.0.0.1:1"]}}).to_string();
    fs::write(&config, text).expect("written");
    let [writer, admin] =
        [Role::Write, Role::Admin].map(|role| Token::generate(role.to_string(), role).expect("a token"));
    let builder = Server::builder().bind("127.0.0.1:0").data(scratch.path().join("data")).config(config);
    let server = builder.token(writer.1).token(admin.1).start().expect("started");
    let client =
        |secret| Client::builder(server.address().to_string()).token(secret).build().expect("an address");
    let writer = client(writer.0);
    for path in ["", "/orders/state", "/orders/end", "/orders/events"] {
        assert_eq!(
            writer.get::<Value>(&format!("/api/v1/backup{path}")).expect_err("refused").status(),
            Some(403)
        );
    }
    client(admin.0).backup(&backups).run().expect("a backup");
    let backup = Backup::open(&backups).expect("a backup");
    assert_eq!(writer.restore(&backup).run().expect_err("refused").status(), Some(403));

    // A path may end with a dot even if its directory doesn't exist yet.
    let data = scratch.path().join("restored/.");
    DataDirectory::lock(&data)
        .and_then(|it| it.restore("orders", &mut backup.records(&backup.pipelines()[0])))
        .expect("restored");
    let definition = data.join("orders/pipeline.json");
    assert!(fs::read_to_string(&definition).expect("read").contains("hunter2"));
    let mut paths = vec![backups, definition];
    while let Some(path) = paths.pop() {
        assert_eq!(fs::metadata(&path).expect("there").permissions().mode() & 0o077, 0, "{path:?}");
        paths.extend(fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()));
    }
    assert!(DataDirectory::lock(scratch.path().join("data")).is_err(), "a server uses it");
}

/// Returns the records of a pipeline that should have one event.
fn records(definition: &Value, more: &[Record<'_>]) -> Vec<u8> {
    let (mut bytes, definition) = (Vec::new(), definition.to_string());
    build!(Bounds { format: FORMAT, next: 1 }).encode(&mut bytes);
    Record::new(Kind::Definition, "", 0, definition.as_bytes()).encode(&mut bytes);
    more.iter().for_each(|record| record.encode(&mut bytes));
    bytes
}

fn has_only(directory: &Path, names: &[&str]) -> bool {
    fs::read_dir(directory)
        .expect("listed")
        .flatten()
        .all(|it| names.iter().any(|name| it.file_name() == *name))
}

#[test]
fn invalid_records_create_nothing_and_names_never_become_paths() {
    let (site, offline, mut data) = (Site::new(), tempfile::tempdir().expect("a directory"), Vec::new());
    let directory = DataDirectory::lock(offline.path().join("data")).expect("locked");
    push_item(&mut data, &[1, 128, 0, 0, 0, 0, 0, 0, 0, 0, b'5']);
    let (event, plain) = (Record::new(Kind::Events, "", 0, &data), json!({"name": "a"}));
    let input = json!({"name": "a", "inputs": {"../../x": {"stdin": {}}}});
    let complete = records(&plain, &[event]);
    for (name, body) in [
        ("a", Vec::new()),
        ("a", b"not a backup at all".to_vec()),
        ("a", complete[..complete.len() - 1].to_vec()),
        ("a", records(&plain, &[])),
        ("a", records(&plain, &[event, event])),
        ("a", records(&plain, &[Record::new(Kind::Events, "", 1, &data)])),
        ("a", records(&plain, &[Record::new(Kind::Position, "ahead", 2, b""), event])),
        ("a", records(&plain, &[Record::new(Kind::State, "../../x", 0, b""), event])),
        ("a", records(&input, &[Record::new(Kind::Input, "../../x", 0, b""), event])),
        ("b", complete.clone()),
        ("../x", records(&json!({"name": "../x"}), &[event])),
    ] {
        let response = site.send(&format!("PUT /api/v1/backup/{}", name.replace('/', "%2F")), &[], &body);
        assert_eq!(response.status / 100, 4, "{}", response.text());
        assert!(directory.restore(name, &mut &body[..]).is_err());
    }
    assert!(
        site.client.pipelines().expect("listed").is_empty() && has_only(&site.path("data/.restoring"), &[])
    );
    assert!(has_only(site.scratch.path(), &["data", "config.json"]) && has_only(offline.path(), &["data"]));
    site.send("PUT /api/v1/backup/a", &[], &complete).expect(201);
    assert_eq!(site.data("a"), [5]);

    // This server calls its pipeline `../../x`.
    let address = listen(move |mut stream, _| {
        let (head, mut body) = (String::from_utf8(read_request(&stream)).expect("UTF-8"), Vec::new());
        if head.starts_with("GET /api/v1/backup ") {
            body.extend(json!({"pipelines": [{"name": "../../x", "targets": []}]}).to_string().bytes());
        } else {
            [(); 2].iter().for_each(|()| build!(Bounds { format: FORMAT }).encode(&mut body));
        }
        let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
        stream.write_all(&[head.as_bytes(), &body].concat()).expect("sent");
    });
    let client = Client::new(address.to_string()).expect("an address");
    assert_eq!(client.backup(site.path("backups")).run().expect("a backup").pipelines.len(), 1);
    assert!(has_only(site.scratch.path(), &["data", "config.json", "backups"]) && site.files().len() == 1);
    let error = client.backup(site.path("data")).run().expect_err("it has other files");
    assert!(error.text().contains("isn't a backup directory"), "{error}");
}

#[test]
fn a_stray_directory_is_not_skipped_as_an_existing_pipeline() {
    let site = Site::with_orders(0..3);
    site.back_up();
    let other = Site::new();
    let stray = other.path("data/orders");
    fs::create_dir_all(stray.join("stream/consumers")).expect("created");
    let backup = site.open(1);
    let restore = || other.client.restore(&backup).skip_existing(true).run();

    let error = restore().expect_err("the directory is in the way").text();
    assert!(error.contains("already has an entry named `orders`"), "{error}");

    fs::remove_dir_all(stray).expect("removed");
    restore().expect("restored");
    assert_eq!(other.data("orders"), numbers(0..3));
}

#[test]
fn a_backup_waits_for_only_one_of_several_damaged_pipelines() {
    let site = Site::new();
    ["a", "b", "c", "d", "e"].into_iter().for_each(|name| site.create(json!({"name": name})));
    let site = site.restart(|data| {
        for name in ["a", "c", "e"] {
            fs::remove_dir_all(data.join(name)).expect("removed");
        }
    });
    let causes = Arc::new(Mutex::new(std::collections::BTreeSet::new()));
    let seen = Arc::clone(&causes);
    let client = Client::builder(site.client.url())
        .retry_for(Duration::from_millis(200))
        .on_wait(move |error| _ = seen.lock().expect("no panic").insert(error.to_string()));
    let report = client.build().expect("an address").backup(site.path("backups")).run().expect("a backup");
    assert_eq!(Vec::from_iter(report.failures.iter().map(|(name, _)| name)), ["a", "c", "e"]);
    assert_eq!((report.pipelines.len(), causes.lock().expect("no panic").len()), (2, 1));
}
