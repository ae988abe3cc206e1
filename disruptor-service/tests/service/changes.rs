//! New builds on stored data: each either continues with the same results or is refused.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use disruptor_service::{
    Builder, Context, Declaration, Error, Keeps, Service, To, Workers, disruptor, first_output_for,
    state_as_binary,
};
use serde::{Deserialize, Serialize};
use testkit::{LONG, read_file, write_file};

use crate::support::{Operate, Prepare, open_stream, temporary};

/// The id of each order, and its random number plus its time, by customer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Orders(BTreeMap<u64, Vec<(u64, u64)>>);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Audit(u64);

state_as_binary!(Orders, Audit);

impl Orders {
    /// Replies with the number of the customer's orders, so no reply shows an id or a random number.
    fn take(&mut self, customer: &u64, terms: &Terms, count: &mut u64, context: &mut Context) {
        let orders = self.0.entry(*customer).or_default();
        orders.push((context.next_id(), context.random().wrapping_add(context.time_nanos())));
        let timeout = Duration::from_secs(86_400 * terms.days);
        if customer.is_multiple_of(2) {
            context.set_timer_after(*customer, timeout);
        } else {
            context.schedule(*customer, context.time() + timeout, customer);
        }
        *count = orders.len() as u64 + terms.bonus;
        context.emit(&*count);
    }
}

#[derive(Default)]
struct Request {
    customer: u64,
    key: u64,
    terms: Terms,
    count: u64,
}

#[derive(Clone, Copy, Default)]
struct Terms {
    bonus: u64,
    days: u64,
}

macro_rules! shop {
    ($name:ident, $order:ident, $workers:literal, $key:ident $(, $audit:ident, $mail:ident)?) => {
        disruptor! {
            struct $name;
            event: Request;
            ring: 64;
            input: customer: u64;
            reply: count: u64;
            route(&customer: u64, &mut key: u64, &mut terms: Terms);
            $order(&customer, &terms, &mut count, context) { state: Orders, shard: &$key } = Orders::take;
            $(
                $audit(&customer, archive: To<SlimService>) { state: Audit } = |audit: &mut Audit, customer, archive| {
                    audit.0 += 1;
                    archive.send(customer);
                };
                $mail(&count) { effect } = |_| {};
            )?
            < journal -> route -> [$order; $workers] $(-> $audit -> $mail)? >
        }
    };
}

shop!(Base, order, 2, key, audit, mail);
shop!(Slim, order, 2, key);
shop!(Renamed, basket, 2, key, audit, post);
shop!(Wide, order, 3, customer);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    Base,
    Slim,
    Renamed,
    Wide,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Build {
    shape: Shape,
    /// The customers that share a key.
    group: u64,
    /// Changes every reply and every output.
    bonus: u64,
    /// When timers and scheduled calls are due.
    days: u64,
    version: u32,
}

/// What the program tells the builder.
#[derive(Clone, Copy, Debug, Default)]
struct Settings {
    /// The stored build, if the program announces its changes from that build.
    since: Option<Build>,
    ignores_snapshots: bool,
}

/// A running service, whatever its declaration.
trait Shop {
    fn order(&self, customer: u64) -> u64;
    /// Also returns the number of timers, and of the messages that wait.
    fn orders(&self) -> (Orders, [u64; 2]);
    fn snapshot(&self);
    fn end(self: Box<Self>, is_graceful: bool);
}

trait Declared: Declaration<Input = u64, Reply = u64> + Keeps<Orders, 1> {}
impl<D: Declaration<Input = u64, Reply = u64> + Keeps<Orders, 1>> Declared for D {}

impl<D: Declared> Shop for Service<D> {
    fn order(&self, customer: u64) -> u64 {
        self.reply(&customer)
    }

    fn orders(&self) -> (Orders, [u64; 2]) {
        let workers = self.query_workers(|orders: &Orders| orders.0.clone()).expect("answers").value;
        let status = self.status();
        let messages = status.channels.iter().map(|channel| channel.backlog).sum();
        (Orders(workers.into_iter().flatten().collect()), [status.timers as u64, messages])
    }

    fn snapshot(&self) {
        Service::snapshot(self).expect("written");
    }

    fn end(self: Box<Self>, is_graceful: bool) {
        let stream = self.outputs().expect("attached");
        testkit::until("the outputs are committed", || stream.committed() == stream.next_sequence());
        let (end, effects) = (self.status().processed, || self.status().effects);
        testkit::until("the effects are done", || effects().iter().all(|effect| effect.next >= end));
        drop(stream);
        if is_graceful { self.stop().expect("no failure") } else { self.detach() }
    }
}

impl Build {
    const FIRST: Self = Self { shape: Shape::Base, group: 1, bonus: 0, days: 1, version: 1 };

    /// Returns whether a replay expects the build to start, and the result of the start.
    fn deploy(self, settings: Settings, directory: &Path) -> (bool, Result<Box<dyn Shop>, Error>) {
        let route = move |customer: &u64, key: &mut u64, terms: &mut Terms| {
            (*key, *terms) = (customer / self.group, Terms { bonus: self.bonus, days: self.days });
        };
        let (order, audit) = (Orders::default, Audit::default);
        match self.shape {
            Shape::Base => {
                self.run(&|| Base { route, order: order(), audit: audit() }.service(), settings, directory)
            }
            Shape::Slim => self.run(&|| Slim { route, order: order() }.service(), settings, directory),
            Shape::Renamed => self.run(
                &|| Renamed { route, basket: order(), audit: audit() }.service(),
                settings,
                directory,
            ),
            Shape::Wide => self.run(&|| Wide { route, order: order() }.service(), settings, directory),
        }
    }

    fn run<D: Declared>(
        self,
        declared: &dyn Fn() -> Builder<D>,
        Settings { since, ignores_snapshots }: Settings,
        directory: &Path,
    ) -> (bool, Result<Box<dyn Shop>, Error>) {
        let builder = || {
            let builder = declared().small().timeout(LONG).version(self.version);
            let builder = if ignores_snapshots { builder.ignore_snapshots() } else { builder };
            since.into_iter().fold(builder, |builder, old| self.announce(old, builder))
        };
        let starts = builder().replay(directory).verify().is_ok_and(|verified| verified.starts);
        (starts, builder().start(directory).map(|service| Box::new(service) as _))
    }

    /// Makes the documented calls for the changes since the old build.
    fn announce<D: Declared>(self, old: Self, mut builder: Builder<D>) -> Builder<D> {
        let has_audit = |build: Self| matches!(build.shape, Shape::Base | Shape::Renamed);
        builder = match (has_audit(old), has_audit(self)) {
            (false, true) => builder.new_stage("audit"),
            (true, false) => builder.removed_stage("audit"),
            _ => builder,
        };
        builder = match (old.shape == Shape::Renamed, self.shape == Shape::Renamed) {
            (false, true) => builder.renamed_stage("order", "basket").renamed_stage("mail", "post"),
            (true, false) => builder.renamed_stage("basket", "order").renamed_stage("post", "mail"),
            _ => builder,
        };
        let group = if self.shape == Shape::Wide { 1 } else { self.group };
        builder.reshard(move |old: Orders, workers: &mut Workers<Orders>| {
            for (customer, orders) in old.0 {
                workers.of(&(customer / group)).0.insert(customer, orders);
                workers.move_timer(customer, &(customer / group));
            }
        })
    }

    fn start(self, settings: Settings, directory: &Path) -> Box<dyn Shop> {
        self.deploy(settings, directory).1.unwrap_or_else(|error| panic!("{self:?}, {settings:?}: {error}"))
    }

    fn refusal(self, settings: Settings, directory: &Path) -> String {
        let (starts, started) = self.deploy(settings, directory);
        assert!(!starts, "the replay agrees");
        started.err().expect("a refusal").to_string()
    }
}

const CUSTOMERS: u64 = 12;

/// Orders once for each customer, and checks that every call finds its customer's orders.
fn order_all(shop: &dyn Shop, bonus: u64) {
    let (before, _) = shop.orders();
    for customer in 0..CUSTOMERS {
        let known = before.0.get(&customer).map_or(0, Vec::len) as u64;
        assert_eq!(shop.order(customer), known + 1 + bonus, "customer {customer}");
    }
    let ids: Vec<_> = shop.orders().0.0.into_values().flatten().map(|(id, _)| id).collect();
    assert_eq!(BTreeSet::from_iter(&ids).len(), ids.len(), "ids are unique");
}

/// Deploys a few random builds in a row on the same data.
fn deploy_randomly(seed: u64) {
    let (scratch, mut random) = (temporary(), fastrand::Rng::with_seed(seed));
    let (directory, shapes) = (scratch.path(), [Shape::Base, Shape::Slim, Shape::Renamed, Shape::Wide]);
    let mut old = Build { shape: shapes[random.usize(..4)], version: random.u32(1..3), ..Build::FIRST };
    let (log_version, mut shop) = (old.version, old.start(Settings::default(), directory));
    for is_first_build in [true, false, false] {
        order_all(&*shop, old.bonus);
        shop.snapshot();
        let (has_tail, is_graceful) = (random.bool(), random.bool());
        if has_tail {
            order_all(&*shop, old.bonus);
        }
        let expected = shop.orders();
        shop.end(is_graceful);

        let new = match random.u8(..9) {
            0 => Build { group: 4 - old.group, ..old },
            1 => Build { bonus: old.bonus + 1, ..old },
            2 => Build { version: 3 - old.version, ..old },
            3 => Build { days: 3 - old.days, ..old },
            _ => Build { shape: shapes[random.usize(..4)], ..old },
        };
        let settings =
            Settings { since: (random.u8(..4) > 0).then_some(old), ignores_snapshots: random.u8(..5) == 0 };
        let case =
            format!("seed {seed}: {old:?} to {new:?}, {settings:?}, tail {has_tail}, graceful {is_graceful}");
        let (predicted, started) = new.deploy(settings, directory);
        assert_eq!(predicted, started.is_ok(), "{case}: {:?}", started.err());
        let replays_hashed_calls = settings.ignores_snapshots && is_first_build;
        assert!(!(replays_hashed_calls && new.days != old.days && started.is_ok()), "{case}");
        let is_snapshot_last = is_graceful || !has_tail;
        if settings.since.is_some() && !settings.ignores_snapshots && is_snapshot_last {
            assert_eq!(started.is_ok(), new.version >= log_version, "{case}: {:?}", started.err());
        }
        if let Ok(started) = started {
            assert_eq!(started.orders().1, expected.1, "{case}");
            assert_eq!(started.orders(), expected, "{case}");
            started.end(random.bool());
            old = new;
        }
        // A change stays done without its setting, and a refusal has changed nothing.
        shop = old.deploy(Settings::default(), directory).1.unwrap_or_else(|error| panic!("{case}: {error}"));
        assert_eq!(shop.orders(), expected, "{case}");
    }
    order_all(&*shop, old.bonus);
}

#[test]
fn a_new_build_continues_with_the_same_results_or_is_refused_as_its_replay_predicts() {
    testkit::seeds(0..testkit::scaled(60)).for_each(deploy_randomly);
}

fn stored() -> tempfile::TempDir {
    stored_by(Build::FIRST)
}

fn stored_by(build: Build) -> tempfile::TempDir {
    let scratch = temporary();
    let shop = build.start(Settings::default(), scratch.path());
    order_all(&*shop, 0);
    shop.end(true);
    scratch
}

#[test]
fn each_refusal_names_its_way_out() {
    let (scratch, none) = (stored(), Settings::default());
    let with = |shape| Build { shape, ..Build::FIRST };
    let rebuild = |shape| Settings { since: Some(with(shape)), ignores_snapshots: true };
    for (build, settings, way_out) in [
        (with(Shape::Slim), none, "`removed_stage(\"audit\")`"),
        (with(Shape::Renamed), none, "`renamed_stage(\"order\", \"basket\")`"),
        (Build { group: 3, ..Build::FIRST }, none, "other shard keys for recent calls"),
        (with(Shape::Slim), rebuild(Shape::Base), "may have sent messages"),
    ] {
        let refusal = build.refusal(settings, scratch.path());
        assert!(refusal.contains(way_out), "{refusal}");
    }
    let scratch = stored_by(with(Shape::Slim));
    let refusal = with(Shape::Wide).refusal(rebuild(Shape::Slim), scratch.path());
    assert!(refusal.contains("`next_id` would give other results now"), "{refusal}");
}

#[test]
fn a_rename_is_rolled_back_without_a_setting_and_a_stage_that_returns_starts_empty() {
    let (scratch, none) = (stored(), Settings::default());
    let [base, renamed, slim] =
        [Shape::Base, Shape::Renamed, Shape::Slim].map(|shape| Build { shape, ..Build::FIRST });
    let since = |old| Settings { since: Some(old), ..none };
    for (build, settings) in [(renamed, since(base)), (base, none), (slim, since(base)), (base, since(slim))]
    {
        let shop = build.start(settings, scratch.path());
        order_all(&*shop, 0);
        shop.end(true);
    }
    let route = |customer: &u64, key: &mut u64, _: &mut Terms| *key = *customer;
    let shop = Base { route, order: Orders::default(), audit: Audit(0) }.service().started(&scratch);
    assert_eq!(shop.read(|audit: &Audit| audit.0), CUSTOMERS);
}

#[test]
fn a_resharded_service_survives_the_loss_of_its_outputs_and_a_damaged_manifest() {
    let (scratch, wide) = (stored(), Build { shape: Shape::Wide, ..Build::FIRST });
    wide.start(Settings { since: Some(Build::FIRST), ignores_snapshots: false }, scratch.path()).end(false);
    std::fs::remove_dir_all(scratch.path().join("outputs")).expect("removed");
    let path = scratch.path().join("log/consumers/_note-manifest/snapshot");
    let mut bytes = read_file(&path);
    *bytes.last_mut().expect("not empty") ^= 1;
    write_file(path, bytes);
    order_all(&*wide.start(Settings::default(), scratch.path()), 0);
}

#[test]
fn new_outputs_do_not_begin_at_an_older_snapshot_from_before_a_reshard() {
    let scratch = temporary();
    let [slim, wide] = [Shape::Slim, Shape::Wide].map(|shape| Build { shape, ..Build::FIRST });
    let shop = slim.start(Settings::default(), scratch.path());
    order_all(&*shop, 0);
    shop.snapshot();
    order_all(&*shop, 0);
    shop.end(true);
    // Each order has one output, so these are the numbers of outputs before the two snapshots.
    let (older, newest) = (CUSTOMERS as i64, 2 * CUSTOMERS as i64);
    let open_log = || open_stream(&scratch, "log");
    let log = open_log();
    assert_eq!(first_output_for(&log, older), Ok(older));
    let notes = ["snapshot-0", "snapshot-1"].map(|name| (name, log.note(name).expect("readable")));
    drop(log);

    wide.start(Settings { since: Some(slim), ignores_snapshots: false }, scratch.path()).end(false);
    // Put the old snapshots back, as if the new build had crashed before it wrote its first one.
    let log = open_log();
    for (name, bytes) in notes {
        log.save_note(name, &bytes.expect("a snapshot")).expect("saved");
    }
    assert_eq!(first_output_for(&log, older), Ok(newest));
}

#[test]
fn a_reshard_must_move_every_timer() {
    let scratch = stored();
    let route = |_: &u64, _: &mut u64, _: &mut Terms| {};
    let wide = Wide { route, order: Orders::default() }.service().removed_stage("audit");
    let error = wide.reshard(|_: Orders, _: &mut Workers<Orders>| {}).start(&scratch).expect_err("refused");
    assert!(error.to_string().contains("has left the timer"), "{error}");
    order_all(&*Build::FIRST.start(Settings::default(), scratch.path()), 0);
}
