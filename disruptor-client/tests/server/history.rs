//! Runs a group, a route, readers and backups against a model, while the history keeps getting shorter.
//!
//! Every event has a number that no other event ever gets, so the model notices if a sequence is taken for
//! another event.

#[path = "../../../disruptor-journal/tests/common/small_disk.rs"]
mod small_disk;

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use disruptor_client::api::backup::{Kind, Record};
use disruptor_client::backup::Backup;
use disruptor_client::{Client, Error, Group, Pipeline};
use disruptor_journal::tools::Truncation;
use disruptor_server::{DataDirectory, Server};
use serde_json::json;
use testkit::{LONG, http, until};

use self::small_disk::SmallDisk;

/// An event's unique number, and padding.
type Data = (u64, String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Publish,
    Pull,
    Ack,
    Reject,
    Retry,
    Read,
    BackUp,
    /// Lets the group and the route catch up, and checks that they have missed nothing.
    Drain,
    Restart,
    Truncate,
    Snapshot,
    RollBack,
    Restore,
    FullDisk,
}

use Operation::*;

/// The operations that need no special disk. Frequent ones are listed several times.
const OPERATIONS: [Operation; 22] = [
    Publish, Publish, Publish, Publish, Pull, Pull, Pull, Ack, Ack, Ack, Reject, Retry, Read, Read, BackUp,
    Drain, Restart, Truncate, Truncate, Snapshot, RollBack, Restore,
];

/// What the data directory should hold. A snapshot or a backup takes it back in time.
#[derive(Clone, Debug, Default)]
struct Model {
    /// The numbers of the events, by sequence.
    events: Vec<u64>,
    finished: BTreeSet<u64>,
    /// The events whose acknowledgement failed. The group may or may not have finished them.
    unsure: BTreeSet<u64>,
}

impl Model {
    fn has(&self, (sequence, number): (i64, u64)) -> bool {
        self.events.get(sequence as usize) == Some(&number)
    }
}

/// A reader's last event, and the id with which it resumes.
struct Reader {
    id: String,
    last: (i64, u64),
    /// Whether the pipeline was restored or rolled back since, so that it may not know the reader's instance.
    may_be_unknown: bool,
}

struct World {
    scratch: PathBuf,
    data: PathBuf,
    server: Option<Server>,
    random: fastrand::Rng,
    model: Model,
    last_number: u64,
    /// The leases and events of workers. They outlive everything that happens to the server.
    pulls: Vec<(u64, Vec<(i64, u64)>)>,
    /// The leases of all pulls so far.
    leases: Vec<u64>,
    reader: Option<Reader>,
    snapshot: Option<Model>,
    backups: Vec<(u64, Model)>,
}

fn run(program: &str, arguments: &[&str], paths: &[&Path]) -> bool {
    Command::new(program).args(arguments).args(paths).output().is_ok_and(|it| it.status.success())
}

fn key(number: u64) -> Option<&'static str> {
    [Some("a"), Some("b"), None, None, None][number as usize % 5]
}

fn numbers(read: disruptor_client::Read) -> Vec<u64> {
    read.events::<Data>().map(|event| event.expect("read").data.0).collect()
}

impl World {
    fn new(scratch: &Path, disk: &Path, seed: u64) -> Self {
        let mut world = Self {
            scratch: scratch.to_owned(),
            data: disk.join("data"),
            server: None,
            random: fastrand::Rng::with_seed(seed),
            model: Model::default(),
            last_number: 0,
            pulls: Vec::new(),
            leases: Vec::new(),
            reader: None,
            snapshot: None,
            backups: Vec::new(),
        };
        world.while_stopped(|_| ());
        let orders = json!({"name": "orders", "stages": {"pass": {"route": {"to": "copy"}}}});
        for definition in [json!({"name": "copy"}), orders] {
            world.client().create_from(definition.to_string()).expect("created");
        }
        let settings = serde_json::from_value(json!({"ack_wait": "7 days", "attempts": 1_000_000}));
        world.group().create(&settings.expect("valid")).expect("created");
        world
    }

    fn address(&self) -> std::net::SocketAddr {
        self.server.as_ref().expect("it runs").address()
    }

    fn client(&self) -> Client {
        Client::builder(self.address().to_string()).retry_for(Duration::ZERO).build().expect("an address")
    }

    fn orders(&self) -> Pipeline {
        self.client().pipeline("orders")
    }

    fn group(&self) -> Group {
        self.orders().group("work")
    }

    fn while_stopped(&mut self, change: impl FnOnce(&mut Self)) {
        self.server.take().into_iter().for_each(|server| server.stop(LONG).expect("stopped"));
        change(self);
        self.server = Some(super::start(&self.data, "127.0.0.1:0"));
    }

    /// Empties the data directory, which is about to get an earlier state.
    fn go_back_to(&mut self, model: Model) {
        fs::remove_dir_all(&self.data).expect("removed");
        self.model = model;
        self.reader.iter_mut().for_each(|reader| reader.may_be_unknown = true);
    }

    fn perform(&mut self, operation: Operation) {
        let snapshot = self.scratch.join("snapshot");
        match operation {
            Publish => (0..self.random.u8(1..6)).for_each(|_| self.publish(0).expect("published")),
            Pull => _ = self.pull(3),
            Ack => self.report(false).expect("answered"),
            Reject => self.report(true).expect("answered"),
            Retry => self.retry(),
            Read => self.read(),
            BackUp => self.back_up(),
            Drain => self.drain(),
            Restart => self.while_stopped(|_| ()),
            Truncate => self.while_stopped(|this| {
                let to = this.model.events.len().saturating_sub(this.random.usize(1..6));
                let plan = Truncation::plan(&this.data.join("orders/stream/journal"), Some(to as i64));
                let plan = plan.expect("planned");
                this.model.events.truncate(plan.end() as usize);
                plan.apply().expect("truncated");
            }),
            Snapshot => self.while_stopped(|this| {
                let _ = fs::remove_dir_all(&snapshot);
                assert!(run("cp", &["-a"], &[&this.data, &snapshot]));
                this.snapshot = Some(this.model.clone());
            }),
            RollBack => self.snapshot.clone().into_iter().for_each(|model| {
                self.while_stopped(|this| {
                    this.go_back_to(model);
                    assert!(run("cp", &["-a"], &[&snapshot, &this.data]));
                });
            }),
            Restore => self.restore(),
            FullDisk => self.fill_disk(),
        }
    }

    fn publish(&mut self, padding_bytes: usize) -> Result<(), Error> {
        self.last_number += 1;
        let (number, orders) = (self.last_number, self.orders());
        let message = key(number).into_iter().fold(orders.message(), |message, key| message.key(key));
        let published = message.publish(&(number, "x".repeat(padding_bytes)))?;
        assert_eq!(published.sequence as usize, self.model.events.len());
        self.model.events.push(number);
        Ok(())
    }

    /// Returns whether the group has delivered an event.
    fn pull(&mut self, max: usize) -> bool {
        let pulled = self.group().pull::<Data>(max, Duration::ZERO).expect("pulled");
        let events: Vec<_> = pulled.events.iter().map(|event| (event.sequence, event.data.0)).collect();
        for event in &events {
            assert!(self.model.has(*event), "{event:?} isn't in the pipeline");
            assert!(!self.model.finished.contains(&event.1), "{event:?} came again");
        }
        self.leases.extend((!events.is_empty()).then_some(pulled.lease));
        self.pulls.extend((!events.is_empty()).then_some((pulled.lease, events)));
        !pulled.events.is_empty()
    }

    /// Lets a random worker report about its events, however old its lease is.
    fn report(&mut self, rejects: bool) -> Result<(), Error> {
        if self.pulls.is_empty() {
            return Ok(());
        }
        let pull = self.pulls.swap_remove(self.random.usize(..self.pulls.len()));
        self.finish(pull, rejects)
    }

    fn finish(&mut self, (lease, events): (u64, Vec<(i64, u64)>), rejects: bool) -> Result<(), Error> {
        let (group, sequences) = (self.group(), events.iter().map(|it| it.0).collect::<Vec<_>>());
        let response = match rejects {
            true => group.reject(&sequences, lease, "no"),
            false => group.ack(&sequences, lease),
        };
        let response = response.inspect_err(|_| self.model.unsure.extend(events.iter().map(|it| it.1)))?;
        for event in events.into_iter().filter(|(sequence, _)| !response.ignored.contains(sequence)) {
            assert!(self.model.has(event), "the report about {event:?} has finished another event");
            // An event that an earlier worker has acknowledged is finished without a dead letter.
            let is_dead = self.model.finished.insert(event.1) && rejects;
            assert!(
                !is_dead || self.letters().iter().any(|it| it.1 == event),
                "{event:?} has no dead letter"
            );
        }
        Ok(())
    }

    /// Returns the number and the event of each open dead letter.
    fn letters(&self) -> Vec<(u64, (i64, u64))> {
        let letters = self.orders().dead_letters().map(|letter| letter.expect("read"));
        let number = |data: &str| serde_json::from_str::<Data>(data).expect("an event").0;
        letters.map(|it| (it.number, (it.event.sequence, number(it.event.data.get())))).collect()
    }

    fn retry(&mut self) {
        let Some((number, event)) = self.random.choice(self.letters()) else { return };
        match self.orders().retry(number) {
            Ok(_) => assert!(self.model.has(event) && self.model.finished.remove(&event.1), "{event:?}"),
            Err(error) => assert!(error.status() == Some(409) && !self.model.has(event), "{error}"),
        }
    }

    fn read(&mut self) {
        let events = &self.model.events;
        let with_key: Vec<_> = events.iter().copied().filter(|it| key(*it) == Some("a")).collect();
        assert_eq!(numbers(self.orders().read().key("a")), with_key);

        let id = self.reader.as_ref().map_or("", |reader| &reader.id);
        let request = "GET /api/v1/disruptor/orders/events?follow=false HTTP/1.0";
        let headers = ["Accept: text/event-stream", &format!("Last-Event-ID: {id}")];
        let response = http::call(self.address(), request, &headers, b"").text().to_owned();
        if response.contains("pipeline_replaced") {
            let reader = self.reader.take().expect("only a reader that resumes is refused");
            return assert!(reader.may_be_unknown || !self.model.has(reader.last), "{response}");
        }
        let last = self.reader.as_ref().map(|reader| reader.last);
        assert!(last.is_none_or(|last| self.model.has(last)), "the reader resumes after a lost event");
        let field = |name| response.lines().filter_map(move |line: &str| line.strip_prefix::<&str>(name));
        let parse =
            |line| serde_json::from_str::<disruptor_client::api::Event<Data>>(line).expect("an event");
        let received: Vec<_> = field("data: ").map(|line| parse(line).data.0).collect();
        assert_eq!(received, events[last.map_or(0, |last| last.0 as usize + 1)..]);
        if let Some(number) = received.last() {
            let id = field("id: ").next_back().expect("an id").to_owned();
            self.reader =
                Some(Reader { id, last: (events.len() as i64 - 1, *number), may_be_unknown: false });
        }
    }

    fn back_up(&mut self) {
        let directory = self.scratch.join("backups");
        let request = self.client().backup(&directory).keep(1).full(self.random.u8(..4) == 0);
        let report = request.run().expect("a backup");
        assert!(report.failures.is_empty(), "{report:?}");
        self.backups.push((report.number, self.model.clone()));
        let mut kept = BTreeSet::new();
        for number in Backup::list(&directory).expect("listed") {
            let backup = Backup::open_number(&directory, number).expect("opened");
            let orders = backup.select(&["orders".to_owned()]).expect("it is there")[0];
            let (mut records, mut bytes) = (backup.records(orders), Vec::new());
            while Record::read(&mut records, &mut bytes).expect("read") {
                let record =
                    Some(Record::decode(&bytes).expect("intact")).filter(|it| it.kind == Kind::Events);
                for stored in record.iter().flat_map(|record| record.events().expect("intact")) {
                    let event = disruptor_engine::Event::decode(0, stored).expect("an event");
                    kept.insert(serde_json::from_slice::<Data>(event.payload()).expect("its data").0);
                }
            }
        }
        let copied: BTreeSet<_> = self.backups.iter().flat_map(|(_, model)| model.events.clone()).collect();
        assert_eq!(kept, copied, "`keep` has removed the last copy of an event");
    }

    fn restore(&mut self) {
        let directory = self.scratch.join("backups");
        let Some(number) = self.random.choice(Backup::list(&directory).unwrap_or_default()) else { return };
        let backup = Backup::open_number(&directory, number).expect("opened");
        let (_, model) = self.backups.iter().find(|it| it.0 == number).expect("it was taken").clone();
        self.while_stopped(|this| {
            this.go_back_to(model);
            let data = DataDirectory::lock(&this.data).expect("locked");
            for pipeline in backup.pipelines() {
                data.restore(pipeline.name(), &mut backup.records(pipeline)).expect("restored");
            }
        });
    }

    /// Fills the disk, works until a request fails, and then frees the space.
    fn fill_disk(&mut self) {
        let ballast = self.data.with_file_name("ballast");
        let mut file = fs::File::create(&ballast).expect("created");
        while file.write_all(&[1; 1 << 16]).is_ok() {}
        drop(file);
        let first_unsure = (0..4).find_map(|_| self.publish(300_000).err()).map(|_| self.last_number);
        let acknowledged = self.report(false);
        println!("the refused event: {first_unsure:?}; the acknowledgement: {acknowledged:?}");
        fs::remove_file(ballast).expect("removed");
        // An empty acknowledgement makes the group save what a failed one has changed.
        until("the pipeline recovers", || {
            self.orders().health().is_ok_and(|it| it.healthy) && self.group().ack(&[], 0).is_ok()
        });
        let stored = numbers(self.orders().read());
        self.model.events.extend(first_unsure.filter(|number| stored.last() == Some(number)));
        assert_eq!(stored, self.model.events);
    }

    fn drain(&mut self) {
        let all: Vec<_> = (0..self.model.events.len() as i64).collect();
        for lease in &self.leases {
            self.group().nack(&all, *lease, Duration::ZERO, "drained").expect("returned");
        }
        while self.pull(100) {
            let pull = self.pulls.pop().expect("it was just added");
            self.finish(pull, false).expect("acknowledged");
        }
        until("the route catches up", || self.orders().get().expect("details").status.stages[0].lag == 0);
        let routed = numbers(self.client().pipeline("copy").read());
        assert_eq!(routed.len(), BTreeSet::from_iter(&routed).len(), "an event was routed twice: {routed:?}");
        let Model { events, finished, unsure } = &self.model;
        for number in events {
            assert!(finished.contains(number) || unsure.contains(number), "the group has skipped {number}");
            assert!(routed.contains(number), "the route has skipped {number}");
        }
    }
}

/// `disk` is the directory that gets the data directory.
fn simulate(seed: u64, steps: usize, operations: &[Operation], disk: Option<&Path>) {
    let scratch = tempfile::tempdir().expect("a directory");
    let mut world = World::new(scratch.path(), disk.unwrap_or(scratch.path()), seed);
    let chosen: Vec<_> = (0..steps).map(|_| *world.random.choice(operations).expect("one")).collect();
    for operation in chosen.into_iter().chain([Publish, Drain, Read, BackUp]) {
        println!("seed {seed}: {operation:?}, with {} events", world.model.events.len());
        world.perform(operation);
    }
}

#[test]
fn nothing_is_skipped_or_lost_while_the_history_gets_shorter() {
    simulate(testkit::seed(1), testkit::scaled(200), &OPERATIONS, None);
}

#[test]
#[ignore = "mounts a file system, and waits for journals to reopen"]
fn nothing_is_skipped_or_lost_if_the_disk_also_fills_up() {
    let directory = tempfile::tempdir().expect("a directory");
    let Some(disk) = SmallDisk::mount(&directory.path().join("disk"), 96 << 20) else { return };
    simulate(testkit::seed(2), 80, &[&OPERATIONS[..], &[FullDisk]].concat(), Some(&disk.0));
}
