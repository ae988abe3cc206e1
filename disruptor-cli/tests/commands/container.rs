//! The program in a container: as process 1, on an overlay file system, and behind a readiness probe.
#![cfg(target_os = "linux")]

use std::fs;
use std::process::Command;

use serde_json::json;
use testkit::http::get;
use testkit::{Process, until};

use crate::common::{PROGRAM, Server, serve, serve_with};
use crate::peers::{start_again, start_cluster, stop};
use crate::small_disk::SmallDisk;

/// Returns a command that runs its arguments as process 1, with mounts of their own, or skips the test.
fn container() -> Option<Command> {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--pid", "--fork", "--kill-child", "--mount-proc"]);
        command
    };
    if !unshare().arg("true").output().is_ok_and(|output| output.status.success()) {
        testkit::skip("no namespaces can be created here, which takes root");
        return None;
    }
    Some(unshare())
}

fn children(process: &str) -> Vec<String> {
    let threads = fs::read_dir(format!("/proc/{process}/task")).expect("it runs").flatten();
    let lists: String =
        threads.filter_map(|it| fs::read_to_string(it.path().join("children")).ok()).collect();
    lists.split_whitespace().map(str::to_owned).collect()
}

fn first_process(container: &Process) -> String {
    children(&container.id().to_string()).pop().expect("it runs")
}

fn terminate(container: &mut Process) -> Option<i32> {
    let sent = Command::new("sh").args(["-c", "kill -s TERM $0", &first_process(container)]).status();
    assert!(sent.expect("a shell").success());
    until("the container ends", || container.try_wait().expect("a status").is_some());
    container.wait().expect("ended").code()
}

#[test]
fn process_1_obeys_sigterm_before_it_serves() {
    for arguments in [["serve", "--config"], ["config", "validate"]] {
        let Some(mut command) = container() else { return };
        let scratch = tempfile::tempdir().expect("a directory");
        // The program waits for the end of this pipe.
        let config = scratch.path().join("config.json");
        assert!(Command::new("mkfifo").arg(&config).status().expect("mkfifo runs").success());
        let mut container =
            Process::spawn(command.arg(PROGRAM).args(arguments).arg(&config).current_dir(&scratch));
        let _silent = fs::File::options().write(true).open(&config).expect("the program has opened it");
        assert_eq!(terminate(&mut container), Some(143), "{arguments:?}");
    }
}

#[test]
fn process_1_collects_the_orphans_of_a_stage_and_stops_in_order() {
    let Some(mut command) = container() else { return };
    let directory = tempfile::tempdir().expect("a directory");
    let config = directory.path().join("config.json");
    let script = "while read line; do (true &); (setsid true &); echo; done";
    let settings = json!({
        "allow": {"programs": {"pay": ["sh", "-c", script]}},
        "pipelines": [{"name": "pay", "stages": {"pay": {"exec": {"program": "pay"}}}}],
    });
    fs::write(&config, settings.to_string()).expect("written");
    command.arg(PROGRAM);
    let arguments = ["--config", config.to_str().expect("UTF-8")];
    let (process, url) = serve_with(command, directory.path(), "127.0.0.1:0", &arguments);
    let mut server = Server { process, url, directory };
    server.run("event publish pay 1 --until pay");
    until("only the stage's program is left", || children(&first_process(&server.process)).len() == 1);
    assert_eq!(terminate(&mut server.process), Some(0));
}

#[test]
fn a_pipeline_and_a_group_from_an_image_can_be_deleted() {
    let Some(mut command) = container() else { return };
    let scratch = tempfile::tempdir().expect("a directory");
    // The temporary directory may be on an overlay itself, which can't hold an upper layer.
    let Some(disk) = SmallDisk::mount(&scratch.path().join("disk"), 256 << 20) else { return };
    let (process, url) = serve(&disk.0, "127.0.0.1:0", &[]);
    let mut server = Server { process, url, directory: tempfile::tempdir().expect("a directory") };
    server.run("pipeline create demo");
    server.run("event publish demo 1");
    server.run("group create orders workers");
    stop(&mut server);

    let mount = "mv data lower && mkdir data upper work && mount -t overlay none data \
                 -o lowerdir=lower,upperdir=upper,workdir=work,redirect_dir=off && exec \"$0\" \"$@\"";
    command.args(["sh", "-c", mount, PROGRAM]).current_dir(&disk.0);
    (server.process, server.url) = serve_with(command, &disk.0, "127.0.0.1:0", &[]);
    server.run("group delete orders workers --yes");
    server.run("pipeline delete demo --yes");
    assert_eq!(get(server.address(), "/health").status, 200);
    server.run("pipeline create demo");
    assert!(server.data("demo").is_empty());
}

#[test]
fn a_server_is_ready_with_a_failed_pipeline_but_not_without_a_majority() {
    let [mut a, mut b, mut c] = start_cluster();
    let is_ready = |server: &Server| get(server.address(), "/health/ready").status == 200;
    a.run("pipeline create own --consistency local");
    stop(&mut a);
    fs::write(a.directory.path().join("data/own/pipeline.json"), "damaged").expect("written");
    start_again(&mut a);
    until("the server is ready", || is_ready(&a));
    assert_eq!(get(a.address(), "/health").status, 503);
    stop(&mut b);
    assert!(is_ready(&a));
    stop(&mut c);
    until("the server isn't ready", || !is_ready(&a));
    start_again(&mut b);
    until("both are ready", || is_ready(&a) && is_ready(&b));
}

#[test]
#[ignore = "waits until a leader gives up"]
fn full_disks_on_a_majority_leave_the_servers_ready_and_call_for_no_recovery() {
    let scratch = tempfile::tempdir().expect("a directory");
    let names = ["a", "b", "c"];
    let [Some(roomy), Some(second), Some(third)] =
        names.map(|it| SmallDisk::mount(&scratch.path().join(it), 64 << 20))
    else {
        return;
    };
    let peers = names.map(|name| format!("{name}=127.0.0.1:{}", testkit::free_port())).join(",");
    let mut servers = [("a", &roomy), ("b", &second), ("c", &third)].map(|(name, disk)| {
        let (process, url) = serve(&disk.0, "127.0.0.1:0", &["--node", name, "--peers", &peers]);
        (process, url.parse().expect("an address"))
    });
    let addresses = servers.each_ref().map(|(_, address)| *address);
    until("all are healthy", || addresses.iter().all(|address| get(*address, "/health").status == 200));
    let event = "1".repeat(300_000);
    let publish = || {
        let request = "POST /api/v1/disruptor/orders/events";
        let response =
            testkit::http::call(addresses[0], request, &["Content-Type: text/plain"], event.as_bytes());
        String::from_utf8_lossy(&response.body).into_owned()
    };
    // If both standbys report their disks before a write fails, the leader stays, and names them.
    let reasons = ["too few replicas respond", "are full: b, c", "are full: c, b"];
    until("the full disks stop the events", || {
        second.fill();
        third.fill();
        let response = publish();
        assert!(!response.contains("cluster recover"), "{response}");
        reasons.iter().any(|reason| response.contains(reason))
    });
    until("none is healthy", || {
        second.fill();
        third.fill();
        addresses.iter().all(|address| get(*address, "/health").status == 503)
    });
    until("all are ready", || addresses.iter().all(|address| get(*address, "/health/ready").status == 200));
    servers[1..].iter_mut().for_each(|(process, _)| process.kill());
    until("a recovery is advised", || publish().contains("cluster recover"));
}
