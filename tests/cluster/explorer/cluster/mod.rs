//! Plays a scenario on virtual hosts, and checks the cluster's promises.
//!
//! | module | job |
//! |---|---|
//! | `server`, `http` | starts servers and commands, and sends requests |
//! | `gossip` | chooses seeds, and checks that only one cluster is founded |
//! | `load` | the clients |
//! | `faults`, `damage`, `operator` | the steps |
//! | `corruption` | chooses the bytes that `damage` changes |
//! | `model`, `service` | what clients were told, and what follows from it |
//! | `status` | compares what servers say with what is so, at all times |
//! | `placement`, `sites` | check which servers have a pipeline, and what a remote standby may do |
//! | `bank` | checks the money of the service with partitions |
//! | `builds` | deploys a service's new build, and checks the calls meanwhile |
//! | `channels` | checks and resumes the channels between services |
//! | `effects` | checks that a former leader's effects stop |
//! | `clocks`, `full_disks`, `handover` | check what a wrong clock, a small disk and a SIGTERM may cost |
//! | `votes` | checks that a replica with an intact disk keeps its vote |
//! | `settle`, `verify` | ends all faults, waits for the recovery, and reads every replica |

mod bank;
mod builds;
mod channels;
mod clocks;
mod corruption;
mod damage;
mod effects;
mod faults;
mod finding;
mod full_disks;
mod gossip;
mod handover;
mod http;
mod load;
mod model;
mod operator;
mod placement;
mod server;
mod service;
mod settle;
mod sites;
mod status;
#[cfg(test)]
mod tests;
mod verify;
mod votes;

use std::cell::{Cell, Ref, RefCell, RefMut};
use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::select;
use serde::{Deserialize, Serialize};

use crate::scenario::{Action, Scenario, Seeds, Setup, Step, Who};
use crate::tracer::tasks::{self, TaskId, now, sleep};
use crate::tracer::{Host, Machines, Settings, trace};
use effects::LateWaking;
use finding::Checked;
pub(crate) use finding::{Check, Finding};
use model::{Existence, Kind, Log, Model, ORDERS, TARGETS};
use operator::Backup;
use server::Server;
pub(crate) use service::Service;

/// What a run needs from the real machine.
pub(crate) struct Programs {
    pub(crate) directory: PathBuf,
    pub(crate) service: Option<Service>,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Report {
    /// The first finding of each check.
    pub(crate) findings: Vec<Finding>,
    /// What happened, with virtual times and the names of the servers.
    pub(crate) history: Vec<String>,
    pub(crate) logs: String,
    pub(crate) trace: trace::Summary,
    pub(crate) virtual_time: Duration,
    /// The actions and faults that took place. Waits and skipped steps don't count.
    pub(crate) actions: u64,
    /// The steps that didn't apply. The history has the reasons.
    pub(crate) skipped: u64,
}

/// Why a step doesn't apply.
type Skipped = &'static str;

struct Cluster {
    setup: Setup,
    service: Option<Service>,
    machines: &'static Machines,
    /// Where the clients run. No fault affects their links.
    clients: &'static Host,
    /// Where the CLI runs.
    operator: &'static Server,
    /// All servers, including those that have left.
    servers: RefCell<Vec<&'static Server>>,
    /// In the order of the letters by which steps name them.
    members: RefCell<Vec<&'static Server>>,
    /// The last server that was seen to lead the [main pipeline](Self::main_pipeline).
    leader: Cell<Option<&'static Server>>,
    is_replicated: Cell<bool>,
    /// Whether the voters are the servers with `--second-site`.
    has_changed_site: Cell<bool>,
    /// Whether an operator has chosen a leader, which no rebalance moves then.
    has_promoted: Cell<bool>,
    /// Whether the cluster has ever settled.
    is_founded: Cell<bool>,
    /// What servers list when they start, unless they have `--peers`.
    seeds: Cell<Option<Seeds>>,
    /// Whether servers start the service with the variable that gives it its next version.
    has_next_version: Cell<bool>,
    secrets: RefCell<Vec<String>>,
    model: RefCell<Model>,
    backup: RefCell<Option<Backup>>,
    load: load::State,
    /// The tasks that will begin or end a fault.
    pending_faults: RefCell<Vec<TaskId>>,
    awaited_interruptions: Cell<u32>,
    late_wakings: RefCell<Vec<LateWaking>>,
    /// Counts the beginnings of all that may delay a write, other than what clients do.
    upsets: Cell<u64>,
    /// Whether nothing has happened since the cluster settled.
    is_whole: Cell<bool>,
    /// Whether a server has healed, so that the run ends with a test of its vote.
    has_healed: Cell<bool>,
    /// Whether nothing has happened yet that may cost a replica its vote.
    are_disks_intact: Cell<bool>,
    unsettled: Cell<Unsettled>,
    report: RefCell<Report>,
}

/// What an operator has begun since the cluster last settled.
#[derive(Clone, Copy, Default)]
struct Unsettled {
    members: bool,
    definitions: bool,
    /// A new pipeline may have fewer than three voters, and then can't do without any of them.
    voters: bool,
    /// A change has got no clear response, and may still take effect.
    request: bool,
    stopped_stages: bool,
    /// A rebalance has begun, and hasn't ended.
    moves: bool,
    /// A recovery may continue a pipeline from a remote standby, which then votes for a while.
    recovery: bool,
    /// A majority may lose its votes: by a slow copy, or because one server's identity file is damaged while
    /// the others have damage, too.
    lost_votes: bool,
}

/// The process must have been [isolated](crate::tracer::isolate).
pub(crate) fn run(scenario: Scenario, programs: Programs) -> io::Result<Report> {
    let setup = scenario.setup();
    fastrand::seed(setup.seed);
    let cluster: &'static Cluster = Box::leak(Box::new(Cluster::new(setup, programs)?));
    tasks::run(async move {
        let has_ended = || cluster.report.borrow().findings.iter().any(|it| it.check.ends_run());
        select(pin!(cluster.play(&scenario)), pin!(tasks::until(has_ended))).await;
    });
    cluster.note(cluster.check_no_vote_lost());
    let servers = cluster.servers.take();
    servers.iter().for_each(|server| cluster.note(server.check_output()));
    cluster.note(cluster.check_late_effects());
    let logs =
        servers.iter().map(|server| format!("== {}\n{}", server.host.name, server.output(0))).collect();
    Ok(Report { logs, trace: trace::summary(), virtual_time: now(), ..cluster.report.take() })
}

impl Cluster {
    fn new(setup: Setup, programs: Programs) -> io::Result<Self> {
        let settings = Settings {
            programs: Some(programs.directory),
            cores: setup.cores,
            sync_time: setup.sync,
            has_stalls: setup.stalls,
        };
        let machines = Machines::new(settings)?;
        for directory in ["config", "archive", "input"] {
            std::fs::create_dir(machines.shared.root.join(directory))?;
        }

        let existence = if setup.configured { Existence::Live } else { Existence::Deleted };
        let mut logs = BTreeMap::from([(ORDERS.into(), Log::new(Kind::Stream, existence, &setup.retention))]);
        if let Some(retention) = &setup.routes {
            logs.extend(TARGETS.map(|name| (name.into(), Log::new(Kind::Stream, existence, retention))));
        }
        for name in programs.service.iter().flat_map(Service::and_partner).flat_map(|it| &it.logs) {
            let retention = setup.log_retention.as_deref().unwrap_or("all");
            logs.insert(name.clone(), Log::new(Kind::Calls, Existence::Live, retention));
            logs.insert(format!("{name}-outputs"), Log::new(Kind::Outputs, Existence::Live, "all"));
        }
        let forgets_keys = logs.values().any(|log| !log.keeps_all());
        Ok(Self {
            service: programs.service,
            machines,
            clients: machines.add_host("clients")?,
            operator: Server::new(machines.add_host("operator")?),
            servers: RefCell::default(),
            members: RefCell::default(),
            leader: Cell::new(None),
            is_replicated: Cell::new(setup.servers > 1 || setup.remote > 0),
            has_changed_site: Cell::new(false),
            has_promoted: Cell::new(false),
            is_founded: Cell::new(false),
            seeds: Cell::new(setup.gossip),
            has_next_version: Cell::new(false),
            secrets: RefCell::new(vec!["the secret of a virtual cluster".to_owned()]),
            model: RefCell::new(Model { logs, forgets_keys, ..Model::default() }),
            backup: RefCell::default(),
            load: load::State::new(),
            pending_faults: RefCell::default(),
            awaited_interruptions: Cell::new(0),
            late_wakings: RefCell::default(),
            upsets: Cell::new(0),
            is_whole: Cell::new(false),
            has_healed: Cell::new(false),
            are_disks_intact: Cell::new(true),
            unsettled: Cell::default(),
            report: RefCell::default(),
            setup,
        })
    }

    async fn play(&'static self, scenario: &Scenario) {
        for _ in 0..self.setup.servers {
            self.add_member();
        }
        for _ in 0..self.setup.remote {
            self.add_member().is_at_second_site.set(true);
        }
        tasks::spawn(self.watch_status());
        // A server that lists only itself begins as the only voter.
        self.update_unsettled(|it| {
            it.definitions = self.setup.gossip == Some(Seeds::First) && !self.setup.expect
        });
        if !self.setup.unstarted {
            self.settle().await;
        }
        for step in scenario.steps() {
            self.take(step).await;
        }
        self.tell("the steps are over");
        if let Some(group) = &mut self.model_mut().group {
            group.is_idle = false;
        }
        self.finish_deploying().await;
        self.settle().await;
        self.try_healed_votes().await;
        while self.try_new_pipeline().await.is_err() {
            self.settle().await;
        }
    }

    async fn take(&'static self, Step { text, action, interruption }: Step) {
        if matches!(action, Action::Diverge { .. } | Action::AcceptDivergence { .. }) {
            // An earlier step's interruption must not fall into the preparation.
            tasks::until(|| self.awaited_interruptions.get() == 0).await;
        }
        if self.must_settle_before(&action) {
            self.settle().await;
        }
        self.tell(&text);
        self.stir();
        self.note_upset(&action);
        if let Err(reason) = self.check_builds_allow(&action) {
            return self.skip(reason);
        }
        self.check_votes_before(&action);
        if let Some(interruption) = &interruption {
            self.check_votes_before(&Action::Fault(interruption.fault.clone()));
        }
        if let Err(reason) = self.prepare(&action).await {
            return self.skip(reason);
        }
        if let Some(interruption) = interruption {
            self.awaited_interruptions.update(|count| count + 1);
            self.later(interruption.delay, async move {
                self.tell("  the interruption begins");
                self.awaited_interruptions.update(|count| count - 1);
                self.report.borrow_mut().actions += 1;
                self.note_upset(&Action::Fault(interruption.fault.clone()));
                self.inject(interruption.fault);
            });
        }
        let is_wait = matches!(action, Action::Wait { .. });
        match self.act(action).await {
            Ok(()) => self.report.borrow_mut().actions += u64::from(!is_wait),
            Err(reason) => self.skip(reason),
        }
    }

    fn skip(&self, reason: Skipped) {
        self.tell(&format!("  skipped, because {reason}"));
        self.report.borrow_mut().skipped += 1;
    }

    /// Returns a number that changes when a step ends or an interruption begins. So within one step, a change
    /// means that a fault has come between.
    fn disturbances(&self) -> u64 {
        self.report.borrow().actions
    }

    /// Adds a line to the history.
    fn tell(&self, text: &str) {
        self.report.borrow_mut().history.push(format!("{:8.3} s  {text}", now().as_secs_f64()));
    }

    /// Records a finding, unless its check has one already.
    fn note(&self, checked: Checked) {
        let Err(finding) = checked else { return };
        if self.report.borrow().findings.iter().all(|other| other.check != finding.check) {
            self.tell(&format!("FOUND {finding}"));
            self.report.borrow_mut().findings.push(finding);
            tasks::announce();
        }
    }

    /// Records a finding after which the scenario can't continue.
    async fn fail<T>(&self, finding: Finding) -> T {
        assert!(finding.check.ends_run(), "{finding} doesn't end the run");
        self.note(Err(finding));
        pending().await
    }

    /// Runs a job after some time, unless the cluster settles first.
    fn later(&'static self, delay: Duration, job: impl Future<Output = ()> + 'static) -> TaskId {
        let task = tasks::spawn(async move {
            sleep(delay).await;
            self.stir();
            job.await;
        });
        self.pending_faults.borrow_mut().push(task);
        task
    }

    fn update_unsettled(&self, change: impl FnOnce(&mut Unsettled)) {
        let mut unsettled = self.unsettled.get();
        change(&mut unsettled);
        self.unsettled.set(unsettled);
        self.is_whole.set(false);
    }

    /// Returns the pipeline whose leader the steps mean.
    fn main_pipeline(&self) -> &str {
        self.service.as_ref().map_or(ORDERS, |service| &service.logs[0])
    }

    fn model(&self) -> Ref<'_, Model> {
        self.model.borrow()
    }

    fn model_mut(&self) -> RefMut<'_, Model> {
        self.model.borrow_mut()
    }

    fn has_impaired(&self) -> bool {
        self.members().iter().any(|it| it.is_impaired())
    }

    /// Whether all members are up, and none is impaired.
    fn is_sound(&self) -> bool {
        self.members().iter().all(|it| it.is_up() && !it.is_impaired())
    }

    fn members(&self) -> Vec<&'static Server> {
        self.members.borrow().clone()
    }

    fn any_member(&self) -> &'static Server {
        fastrand::choice(self.members()).expect("a cluster has members")
    }

    /// Returns each server once, in the order in which they are named.
    fn choose(&self, who: &Who) -> Vec<&'static Server> {
        let members = self.members();
        let named = match who {
            Who::Leader => vec![self.leader.get().filter(|it| members.contains(it)).unwrap_or(members[0])],
            Who::All => members,
            Who::Remote => self.remote_standbys(),
            Who::Operator => vec![self.operator],
            Who::Places(places) => places.iter().map(|place| members[place % members.len()]).collect(),
        };
        let mut chosen = Vec::new();
        for server in named {
            if !chosen.contains(&server) {
                chosen.push(server);
            }
        }
        chosen
    }

    fn one(&self, who: &Who) -> Result<&'static Server, Skipped> {
        match self.choose(who)[..] {
            [server] if self.members().contains(&server) => Ok(server),
            _ => Err("this step takes exactly one server"),
        }
    }
}
