//! A model test of file inputs. It randomly writes and rotates logs and kills the server, then compares the
//! published events with the written lines.
//!
//! `SEED=7` selects different random operations. `DISRUPTOR_PROGRAM=PATH` tests another build of the program.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use fastrand::Rng;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use testkit::{Patience, Process, http};

use crate::common::serve_model;

const MODES: [&str; 4] = ["create", "copytruncate", "copy", "renamecopy"];
const FORMATS: [&str; 3] = ["json", "csv", "text"];
const ROUNDS: usize = 40;

/// A log file, with its writer and its rotation settings. Each log has its own directory and pipeline.
#[derive(Debug)]
struct Log {
    name: String,
    directory: PathBuf,
    mode: &'static str,
    format: &'static str,
    /// Additional logrotate directives.
    options: Vec<&'static str>,
    is_pattern: bool,
    /// Whether the writer uses `O_APPEND`. Without it, the next write after a truncation leaves a hole at the
    /// start of the file.
    appends: bool,
    writer: Option<File>,
    /// The highest line number written so far.
    written: u64,
    /// The remainder of a partly written line.
    rest: String,
    /// The rotated files, the newest last.
    archives: Vec<PathBuf>,
    rotations: u64,
    history: Vec<&'static str>,
}

impl Log {
    fn new(root: &Path, index: usize, rng: &mut Rng) -> Self {
        let name = format!("log{index}");
        fs::create_dir_all(root.join(&name).join("old")).expect("created");
        let options = ["compress", "delaycompress", "dateext", "olddir old"];
        let mut log = Self {
            directory: root.join(&name),
            name,
            mode: MODES[index % MODES.len()],
            format: FORMATS[index % FORMATS.len()],
            options: options.into_iter().filter(|_| rng.bool()).collect(),
            is_pattern: rng.u8(..3) == 0,
            appends: rng.bool(),
            writer: None,
            written: 0,
            rest: String::new(),
            archives: Vec::new(),
            rotations: 0,
            history: Vec::new(),
        };
        log.reopen();
        log.write(rng);
        log
    }

    fn path(&self) -> PathBuf {
        self.directory.join("app.log")
    }

    fn has(&self, option: &str) -> bool {
        self.options.contains(&option)
    }

    fn definition(&self) -> Value {
        let path = self.directory.join(if self.is_pattern { "app*" } else { "app.log" });
        json!({"name": self.name, "inputs": {"log": {"file": {"path": path, "format": self.format}}}})
    }

    fn append(&mut self, text: &str) {
        self.writer.as_ref().expect("open").write_all(text.as_bytes()).expect("written");
    }

    /// Every file begins with the same bytes, either a header or a 2 KB banner.
    fn begin(&mut self) {
        match self.format {
            "csv" => self.append("n,log\n"),
            "text" => self.append(&format!("# {}\n", "a setting ".repeat(200))),
            _ => {}
        }
    }

    fn open(&mut self) {
        let writer = File::options().create(true).write(true).append(self.appends).open(self.path());
        self.writer = Some(writer.expect("opened"));
    }

    fn reopen(&mut self) {
        self.open();
        self.begin();
    }

    /// Begins a file whose predecessor has left no copy. With the same banner, it would count as an edit. So
    /// would a later file, if the input had missed this one.
    fn begin_unrelated(&mut self, rng: &mut Rng, server: &(Process, SocketAddr)) {
        if self.format == "csv" {
            self.begin();
        }
        self.write(rng);
        self.verify(server);
    }

    fn end_line(&mut self) {
        let rest = std::mem::take(&mut self.rest);
        self.append(&rest);
    }

    fn write(&mut self, rng: &mut Rng) {
        let mut text = std::mem::take(&mut self.rest);
        for _ in 0..if rng.u8(..10) == 0 { 300 } else { rng.u8(1..4).into() } {
            text += &match self.format {
                "json" => format!("{{\"n\":{},\"log\":\"{}\"}}\n", self.written, self.name),
                "csv" => format!("{},{}\n", self.written, self.name),
                _ => format!("{} {}\n", self.name, self.written),
            };
            self.written += 1;
        }
        self.rest = text.split_off(text.len() - if rng.u8(..4) == 0 { 3 } else { 0 });
        self.append(&text);
    }

    /// Rotates the log as logrotate does. It pauses between the steps, so that the server sees the
    /// intermediate states.
    fn rotate(&mut self, rng: &mut Rng) {
        let directory = self.directory.join(if self.has("olddir old") { "old" } else { "" });
        let mut pause = || sleep(Duration::from_millis(if rng.u8(..16) == 0 { 210 } else { 0 }));
        if self.has("compress") && self.has("delaycompress") {
            self.compress_newest(&mut pause);
        }
        let mut archive = directory.join(format!("app.log-{}", 20_260_100 + self.rotations));
        if !self.has("dateext") {
            let count = self.archives.len();
            for (index, old) in self.archives.iter_mut().enumerate() {
                let suffix = if old.extension().is_some_and(|it| it == "gz") { ".gz" } else { "" };
                let new = directory.join(format!("app.log.{}{suffix}", count - index + 1));
                fs::rename(&old, &new).expect("renamed");
                *old = new;
            }
            archive = directory.join("app.log.1");
        }
        let (path, temporary) = (self.path(), self.directory.join("app.log.tmp"));
        match self.mode {
            "create" => fs::rename(&path, &archive).expect("renamed"),
            "renamecopy" => fs::rename(&path, &temporary).expect("renamed"),
            _ => drop(fs::copy(&path, &archive).expect("copied")),
        }
        pause();
        match self.mode {
            "copytruncate" => {
                self.truncate();
                self.begin();
            }
            "copy" => {}
            _ => self.reopen(),
        }
        if self.mode == "renamecopy" {
            fs::copy(&temporary, &archive).expect("copied");
            pause();
            fs::remove_file(&temporary).expect("removed");
        }
        self.archives.push(archive);
        if self.has("compress") && !self.has("delaycompress") {
            self.compress_newest(&mut pause);
        }
    }

    fn compress_newest(&mut self, pause: &mut impl FnMut()) {
        let Some(plain) = self.archives.last_mut() else { return };
        let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
        gzip.write_all(&fs::read(&plain).expect("read")).expect("compressed");
        let (bytes, archive) = (gzip.finish().expect("compressed"), format!("{}.gz", plain.display()));
        let mut file = File::create(&archive).expect("created");
        for half in bytes.chunks(bytes.len().div_ceil(2)) {
            file.write_all(half).expect("written");
            pause();
        }
        file.set_modified(plain.metadata().and_then(|it| it.modified()).expect("a time")).expect("set");
        fs::remove_file(std::mem::replace(plain, archive.into())).expect("removed");
    }

    fn truncate(&mut self) {
        self.writer.as_ref().expect("open").set_len(0).expect("truncated");
    }

    fn run_logrotate(&mut self) {
        let (path, mode, options) = (self.path(), self.mode, self.options.join("\n"));
        // All rotations happen on the same date, so the date format includes a counter.
        let date = format!("dateformat -%Y%m%d-{}", self.rotations);
        let config = self.directory.join("logrotate.conf");
        let text = format!("{} {{\nrotate 99\n{mode}\n{options}\n{date}\n}}\n", path.display());
        fs::write(&config, text).expect("written");
        let mut command = Command::new("logrotate");
        command.arg("--force").arg("--state").arg(self.directory.join("state")).arg(config);
        assert!(command.status().expect("logrotate is installed").success());
        match mode {
            "copytruncate" => self.begin(),
            "copy" => {}
            _ => self.reopen(),
        }
    }

    /// Waits until every line is published, and checks that there are no duplicates.
    fn verify(&mut self, (_, server): &(Process, SocketAddr)) {
        let pipeline = format!("/api/v1/disruptor/{}", self.name);
        let get = |path: &str| http::get(*server, &format!("{pipeline}{path}"));
        self.end_line();
        let mut patience = Patience::default();
        loop {
            let mut counts = BTreeMap::new();
            for event in get("/events?bare=true").text().lines() {
                let event: Value = serde_json::from_str(event).expect("JSON");
                let number = match event.as_str() {
                    Some(line) if line.starts_with("# a setting") => continue,
                    Some(line) => line.strip_prefix(&self.name).and_then(|it| it.trim().parse().ok()),
                    None => event["n"].as_u64().filter(|_| event["log"] == self.name),
                };
                *counts
                    .entry(number.unwrap_or_else(|| panic!("{event} wasn't written: {self:?}")))
                    .or_insert(0) += 1;
            }
            let twice = counts.iter().find(|(_, count)| **count > 1);
            assert_eq!(twice, None, "a line is published twice: {self:?}");
            let Some(missing) = (0..self.written).find(|number| !counts.contains_key(number)) else { return };
            patience.check(&format!("line {missing} is missing: {self:?}: {}", get("").text()));
            sleep(Duration::from_millis(100));
        }
    }
}

fn run_model(uses_logrotate: bool) {
    let mut rng = Rng::with_seed(testkit::seed(1));
    let scratch = tempfile::tempdir().expect("a directory");
    let root = scratch.path().canonicalize().expect("it exists");
    let mut logs: Vec<_> =
        (0..MODES.len() * FORMATS.len()).map(|index| Log::new(&root, index, &mut rng)).collect();
    let read: Vec<_> = logs.iter().map(|log| &log.directory).collect();
    let pipelines: Vec<_> = logs.iter().map(Log::definition).collect();
    let config = json!({"allow": {"read": read}, "pipelines": pipelines});
    fs::write(root.join("server.json"), config.to_string()).expect("written");
    let mut server = Some(serve_model(&root));
    // Wait until each input has scanned its directory once. An input would treat files that were rotated
    // before its first scan as old files.
    logs.iter_mut().for_each(|log| log.verify(server.as_ref().expect("it runs")));
    for _ in 0..testkit::scaled(ROUNDS) {
        for log in &mut logs {
            let operation = match (rng.u8(..100), &server) {
                (..40, _) => {
                    log.write(&mut rng);
                    "write"
                }
                (40..65, _) => {
                    log.end_line();
                    log.rotations += 1;
                    if uses_logrotate {
                        log.run_logrotate()
                    } else {
                        log.rotate(&mut rng)
                    }
                    "rotate"
                }
                // The remaining operations destroy lines, so all lines must be published first.
                (65, Some(server)) => {
                    log.verify(server);
                    log.truncate();
                    log.begin_unrelated(&mut rng, server);
                    "empty"
                }
                (66, Some(server)) => {
                    log.verify(server);
                    fs::remove_file(log.path()).expect("removed");
                    log.writer = None;
                    log.open();
                    log.begin_unrelated(&mut rng, server);
                    "replace"
                }
                (67..70, Some(server)) if log.archives.len() > 1 => {
                    log.verify(server);
                    fs::remove_file(log.archives.remove(0)).expect("removed");
                    "expire"
                }
                _ => continue,
            };
            log.history.push(operation);
        }
        sleep(Duration::from_millis(rng.u64(..120)));
        if rng.u8(..6) == 0 {
            logs.iter_mut().for_each(|log| log.history.push(if server.is_some() { "KILL" } else { "START" }));
            server = if server.take().is_some() { None } else { Some(serve_model(&root)) };
        }
    }
    let server = server.unwrap_or_else(|| serve_model(&root));
    // The second round checks that no duplicates arrived after the first round.
    for _ in 0..2 {
        logs.iter_mut().for_each(|log| log.write(&mut rng));
        logs.iter_mut().for_each(Log::end_line);
        logs.iter_mut().for_each(|log| log.verify(&server));
    }
}

#[test]
fn every_line_is_published_once_through_rotations_and_kills() {
    run_model(false);
}

#[test]
#[ignore = "needs logrotate"]
fn every_line_is_published_once_through_every_mode_of_logrotate() {
    run_model(true);
}
