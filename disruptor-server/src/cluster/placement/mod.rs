//! Puts a pipeline with `replicas` on some of the servers, and moves it for `cluster rebalance`.
//!
//! The list names a pipeline's servers. A move first adds the new ones, and removes the old ones only once all
//! that stay are voters. So the list is all the state that a move has, and any server can continue it.

mod plan;

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::{Move, MoveKind, Problem, build};
use disruptor_cluster::replication::Role;
use disruptor_cluster::{List, Listing};
use serde::Deserialize;

use super::elsewhere::{NO_SERVER, Reports};
use super::leaders::{Leadership, Movable, plan as plan_leaders};
use super::requests::Request;
use super::{Cluster, INTERVAL, Raft, later};
use crate::pipelines::{Refusal, Result};
use crate::util::log;
use plan::{Placed, Servers};

/// How long one request works on the plan.
const STEP_TIME: Duration = Duration::from_secs(2);

/// How long a server has to take a leadership.
const LEAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the pipelines that have `replicas`. One that names no servers is on all `voters`.
fn placed(list: &List, voters: &Servers) -> BTreeMap<String, Placed> {
    #[derive(Deserialize)]
    struct Definition {
        replicas: Option<usize>,
    }

    let of = |listing: &Listing| {
        let replicas = serde_json::from_str::<Definition>(&listing.definition).ok()?.replicas?;
        let servers = if listing.servers.is_empty() { voters } else { &listing.servers };
        Some(Placed { replicas, servers: servers.clone() })
    };
    list.iter().filter_map(|(name, listing)| Some((name.clone(), of(listing)?))).collect()
}

fn voters(raft: &Raft) -> Servers {
    raft.list_details().into_iter().flat_map(|list| list.voters).collect()
}

/// Returns the servers of a new pipeline, or none if it is to be on all. `holder` must be among them.
pub(super) fn servers_of_new(
    raft: &Raft,
    list: &List,
    replicas: Option<u32>,
    holder: Option<&str>,
) -> Servers {
    let voters = voters(raft);
    let mut eligible = voters.clone();
    eligible.retain(|server| server == raft.name() || raft.is_connected(server));
    // With too few servers, those that come later get a replica without a command.
    let Some(replicas) = replicas.map(|it| it as usize).filter(|it| *it <= eligible.len()) else {
        return Servers::new();
    };
    let servers = holder.map(str::to_owned).filter(|it| eligible.contains(it)).into_iter().collect();
    plan::place(Placed { replicas, servers }, &eligible, &placed(list, &voters))
}

/// What remains to be done, in order.
struct Plan {
    list: std::sync::Arc<List>,
    reports: Reports,
    /// The list's voters.
    servers: Servers,
    /// Each pipeline with its servers, and those that it should have.
    replicas: Vec<(String, Servers, Servers)>,
    /// Each pipeline with its leader, and the one that it should have.
    leaders: Vec<[String; 3]>,
}

impl Plan {
    /// Returns the voters of a pipeline, according to its leader.
    fn voters(&self, name: &str) -> Option<Servers> {
        let all = self.reports.values().filter_map(|reports| reports.get(name));
        let leader = all.filter(|it| it.status.role == Role::Leader).max_by_key(|it| it.status.epoch)?;
        Some(leader.voters.iter().cloned().collect())
    }

    /// Returns the responding servers that vote for a pipeline, or have a replica, except remote standbys.
    /// The votes alone are unknown while an old server hands its leadership over.
    fn holders(&self, name: &str) -> Servers {
        let voters = self.voters(name).unwrap_or_default();
        let has_replica =
            |server: &String| self.reports[server].contains_key(name) && self.servers.contains(server);
        self.reports
            .keys()
            .filter(|server| voters.contains(*server) || has_replica(server))
            .cloned()
            .collect()
    }

    fn moves(&self) -> Vec<Move> {
        let replicas = self.replicas.iter().map(|(name, now, goal)| {
            let lags = goal.iter().filter_map(|server| self.reports.get(server)?.get(name));
            let has_begun = now.is_superset(goal);
            build!(Move {
                pipeline: name.clone(),
                kind: MoveKind::Replica,
                from: Vec::from_iter(&(now | &self.holders(name)) - goal),
                to: Vec::from_iter(goal - &self.voters(name).unwrap_or_else(|| now.clone())),
                lag: lags.map(|it| it.status.lag).max().filter(|_| has_begun),
            })
        });
        let leaders = self.leaders.iter().cloned().map(|[pipeline, from, to]| {
            build!(Move { pipeline, kind: MoveKind::Leader, from: vec![from], to: vec![to] })
        });
        replicas.chain(leaders).collect()
    }
}

impl Cluster {
    /// Returns the moves that spread the replicas and the leaders evenly, and take all from `without`.
    pub(crate) fn plan_rebalance(&self, without: &[String]) -> Result<Vec<Move>> {
        Ok(self.plan(without)?.moves())
    }

    /// Works on the plan for a moment, and returns what remains of it.
    pub(crate) fn rebalance(&self, without: &[String]) -> Result<Vec<Move>> {
        let deadline = Instant::now() + STEP_TIME;
        loop {
            let plan = self.plan(without)?;
            if Instant::now() >= deadline || !self.take_step(&plan)? {
                return Ok(plan.moves());
            }
        }
    }

    fn plan(&self, without: &[String]) -> Result<Plan> {
        self.replicas.ensure_running()?;
        let list = self.raft.list("plan the moves")?;
        let voters = voters(&self.raft);
        let all = placed(&list, &voters);
        let mut reports = Reports::clone(&self.elsewhere.survey());
        reports.insert(self.node().to_owned(), self.own_reports());
        let wrong = |text: String, help: String| Refusal::Conflict(Problem::new(text).help(help));
        let is_known =
            |server: &String| voters.contains(server) || all.values().any(|it| it.servers.contains(server));
        if let Some(unknown) = without.iter().find(|server| !is_known(server)) {
            let help = format!("choose from `{}`", Vec::from_iter(voters).join("`, `"));
            return Err(wrong(format!("the cluster has no voter `{}`", unknown.escape_debug()), help));
        }
        let eligible = &voters - &Servers::from_iter(without.iter().cloned());
        // A silent voter can't give up its votes.
        if let Some(silent) = voters.iter().find(|server| !reports.contains_key(*server)) {
            let help = format!("start it, or if it is lost, run `disruptor cluster remove {silent}`");
            return Err(wrong(format!("`{silent}` doesn't respond"), help));
        }
        if let Some(name) = all.keys().find(|name| self.elsewhere.is_lost(name)) {
            let help = "start one, or run `disruptor cluster recover`".to_owned();
            return Err(wrong(format!("`{name}` can't move, because {NO_SERVER}"), help));
        }
        if let Some((name, it)) =
            all.iter().find(|(_, it)| !without.is_empty() && it.replicas > eligible.len())
        {
            let text =
                format!("`{name}` needs {} servers, but only {} would remain", it.replicas, eligible.len());
            return Err(wrong(text, "add a server first, or lower its `replicas`".to_owned()));
        }
        let mut plan = Plan { list, reports, servers: voters, replicas: Vec::new(), leaders: Vec::new() };
        for (name, Placed { servers: goal, .. }) in plan::spread(&all, &eligible) {
            let now = &all[&name].servers;
            if *now != goal || !plan.holders(&name).is_subset(&goal) {
                plan.replicas.push((name, now.clone(), goal));
            }
        }
        plan.replicas.sort_by_key(|(name, now, goal)| now != goal && now.len() <= all[name].replicas);
        plan.leaders = plan_leader_moves(&plan, &eligible);
        Ok(plan)
    }

    /// Begins, awaits or ends the plan's first move. Returns false if there is none.
    fn take_step(&self, plan: &Plan) -> Result<bool> {
        let Some((name, now, goal)) = plan.replicas.first() else {
            let Some([name, _, to]) = plan.leaders.first() else { return Ok(false) };
            let led = if to == self.node() {
                self.leaders.take(name, LEAD_TIMEOUT)
            } else {
                Request::Lead(name, LEAD_TIMEOUT).ask(&self.raft, to, 2 * LEAD_TIMEOUT).flatten()
            };
            return led
                .map(|()| true)
                .map_err(|reason| later(format!("`{to}` can't take over `{name}`: {reason}")));
        };
        let servers = if !now.is_superset(goal) {
            now | goal
        } else if now != goal && plan.voters(name).is_some_and(|voters| voters.is_superset(goal)) {
            goal.clone()
        } else {
            thread::sleep(INTERVAL / 5);
            return Ok(true);
        };
        let listing = Listing { servers, ..plan.list.get(name).expect("the plan comes from it").clone() };
        // If the entry has changed meanwhile, the next plan sees that.
        if self.raft.put_listing(name, &listing, &plan.list)? {
            log(format_args!(
                "pipeline `{name}`: its servers are {}",
                Vec::from_iter(listing.servers).join(", ")
            ));
        }
        Ok(true)
    }

    /// Says what to do if a pipeline isn't on as many servers as its definition asks for.
    pub(super) fn misplacement(&self) -> Option<&'static str> {
        let voters = Some(voters(&self.raft)).filter(|it| !it.is_empty())?;
        let is_misplaced =
            |it: &Placed| !it.servers.is_subset(&voters) || it.servers.len() != it.replicas.min(voters.len());
        let all = placed(&self.elsewhere.list(), &voters);
        if all.values().any(is_misplaced) {
            return Some(
                "some pipelines aren't on as many servers as their `replicas` say; run `disruptor cluster rebalance`",
            );
        }
        all.values().any(|it| it.replicas > voters.len()).then_some(
            "some pipelines have more `replicas` than the cluster has voters; add servers, or lower it",
        )
    }

    /// Fails if a pipeline would lose one of its replicas, although another server could take that.
    pub(super) fn check_nothing_is_placed_here(&self) -> Result {
        let voters = voters(&self.raft);
        let own = self.node();
        let all = placed(&self.elsewhere.list(), &voters);
        let needs_move = |it: &Placed| it.servers.contains(own) && !voters.is_subset(&it.servers);
        let Some((name, _)) = all.iter().find(|(_, it)| needs_move(it)) else { return Ok(()) };
        let problem = Problem::new(format!("`{name}` would lose one of its replicas"));
        Err(Refusal::Conflict(
            problem.help(format!("first run `disruptor cluster rebalance --without {own}`")),
        ))
    }
}

/// Plans the changes of leader among the servers that each pipeline has now.
fn plan_leader_moves(plan: &Plan, eligible: &Servers) -> Vec<[String; 3]> {
    let mut movable = BTreeMap::<_, Movable>::new();
    let mut led = BTreeMap::new();
    for (server, reports) in &plan.reports {
        for (name, report) in reports {
            let leads = report.status.role == Role::Leader;
            if leads {
                led.insert(name, &report.status);
            }
            if report.is_movable && report.voters.contains(server) && (leads || eligible.contains(server)) {
                movable.entry(server.clone()).or_default().insert(name.clone(), report.status.epoch);
            }
        }
    }
    let leaderships = Vec::from_iter(led.iter().filter_map(|(name, it)| Leadership::of(name, it, &movable)));
    let moves = plan_leaders(&leaderships).into_iter();
    moves.map(|it| [it.leadership.name, it.leadership.leader, it.to].map(str::to_owned)).collect()
}
