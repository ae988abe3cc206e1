//! One name has one history: deletions and restores in a cluster whose servers are busy, or have
//! something else under that name.

use std::fs::{self, File};
use std::path::PathBuf;
use std::thread;

use serde_json::json;
use testkit::http::{Response, call, get};
use testkit::{until, within};

use crate::common::{Server, errors};
use crate::peers::{JSON, retry, start_again, start_cluster, stop};

pub(crate) fn data(server: &Server) -> PathBuf {
    server.directory.path().join("data")
}

pub(crate) fn request(server: &Server, method: &str, path: &str, body: &str) -> Response {
    call(server.address(), &format!("{method} /api/v1/disruptor{path}"), &[JSON], body.as_bytes())
}

pub(crate) fn create(server: &Server, definition: &str) {
    until("the pipeline to exist", || request(server, "POST", "", definition).status < 300);
}

pub(crate) fn create_replicated(server: &Server, name: &str) {
    let definition = json!({"name": name, "consistency": "quorum"}).to_string();
    create(server, &definition);
    retry(server, &["event", "publish", name, "1", "--id", "first"]);
}

/// Backs up a replicated pipeline `trades` with one event, and deletes it. Returns the backup's path.
fn back_up_and_delete(server: &Server) -> String {
    let backups = server.file("backups");
    create_replicated(server, "trades");
    server.run(&["backup", &backups, "trades"]);
    server.run("pipeline delete trades --yes");
    backups
}

/// Calls `act` while each of these servers is in the middle of another change: an edit of a local pipeline,
/// whose stream waits for a consumer's write before it opens again. That wait has no time limit.
pub(crate) fn while_busy(servers: &[&Server], act: impl FnOnce()) {
    thread::scope(|scope| {
        let mut writes = Vec::new();
        for &server in servers {
            request(server, "POST", "", r#"{"name": "slow", "consistency": "local"}"#).expect(201);
            let owner = File::open(data(server).join("slow/stream/owner")).expect("it exists");
            owner.lock().expect("locked");
            writes.push(owner);
            let edited = r#"{"name": "slow", "retention": "7 days"}"#;
            scope.spawn(move || drop(request(server, "PUT", "/slow", edited).expect(200)));
            until("the edit to begin", || get(server.address(), "/api/v1/disruptor/slow").status != 200);
        }
        act();
    });
}

#[test]
fn busy_servers_take_no_event_for_a_deleted_pipeline() {
    within("a deletion on busy servers", || {
        let [a, b, c] = start_cluster();
        create_replicated(&a, "trades");
        retry(&b, "cluster promote trades");
        while_busy(&[&b, &c], || {
            request(&a, "DELETE", "/trades", "").expect(204);
            for server in [&b, &c] {
                let published = request(server, "POST", "/trades/events", "2");
                assert!(published.status >= 400, "{}", published.text());
            }
        });
    });
}

#[test]
fn a_restore_neither_skips_nor_rivals_the_local_pipeline_of_a_peer() {
    within("a restore beside a local pipeline", || {
        let [a, b, _c] = start_cluster();
        let backups = back_up_and_delete(&a);
        b.run(&["restore", &backups, "--local"]);
        let error = a.fail(&["restore", &backups, "--skip-existing"], 2);
        assert!(error.contains("`n1` has a local pipeline `trades`"), "{error}");
        assert!(!data(&a).join("trades").exists());
    });
}

#[test]
fn a_restore_that_a_crash_has_interrupted_is_undone_and_can_be_repeated() {
    within("an interrupted restore", || {
        let [mut a, b, _c] = start_cluster();
        let backups = back_up_and_delete(&a);
        let directory = data(&a);
        let asides = || {
            let names =
                fs::read_dir(&directory).expect("it exists").map(|it| it.expect("listed").file_name());
            names.filter(|name| name.to_string_lossy().starts_with("trades.aside-")).count()
        };
        // In the second case, the pipeline has an event beyond the backup's end.
        for (backup_end, expected_asides) in [("1", 0), ("0", 1)] {
            stop(&mut a);
            a.run(&["restore", &backups, "--local", "--data", directory.to_str().expect("UTF-8")]);
            fs::write(directory.join("trades/restoring"), backup_end).expect("written");
            start_again(&mut a);
            until("the restore to be undone", || !directory.join("trades").exists());
            assert_eq!(asides(), expected_asides);
        }

        retry(&a, &["restore", &backups, "--skip-existing"]);
        until("the event to be replicated", || b.data("trades") == ["1"]);
        assert!(!directory.join("trades/restoring").exists());
    });
}

#[test]
fn a_local_pipeline_that_has_lost_its_definition_keeps_its_name() {
    within("a creation beside a damaged pipeline", || {
        let [a, mut b, _c] = start_cluster();
        request(&b, "POST", "", r#"{"name": "trades", "consistency": "local"}"#).expect(201);
        stop(&mut b);
        fs::remove_file(data(&b).join("trades/pipeline.json")).expect("removed");
        start_again(&mut b);
        retry(&a, "cluster promote orders");
        retry(&b, "cluster promote orders");
        let definition = json!({"name": "trades", "consistency": "quorum"}).to_string();
        until("the creation to be refused", || {
            let status = request(&a, "POST", "", &definition).status;
            assert!(status >= 400, "the local events would become the new pipeline's");
            status == 409
        });
    });
}

#[test]
fn a_restore_into_a_directory_does_not_skip_a_stray_entry() {
    let server = Server::start();
    let path = |name: &str| server.file(name);
    server.run(&["backup", &path("backups")]);
    fs::create_dir_all(path("other/orders/stream/consumers")).expect("created");
    let error = server.fail(&["restore", &path("backups"), "--data", &path("other"), "--skip-existing"], 1);
    assert!(error.contains("already has an entry named `orders`"), "{error}");
}

#[test]
fn a_restore_warns_if_it_skips_a_pipeline_that_ends_before_its_backup() {
    let original = Server::start();
    let backups = original.file("backups");
    original.run("event publish orders 1");
    original.run(&["backup", &backups]);
    let restore = |server: &Server| errors(&server.output(&["restore", &backups, "--skip-existing"]));
    let on_empty = restore(&Server::start());
    assert!(on_empty.contains("`orders` ends at 0, but its backup ends at 1"), "{on_empty}");
    let on_original = restore(&original);
    assert!(on_original.contains("skipped `orders`") && !on_original.contains("warning"), "{on_original}");
}
