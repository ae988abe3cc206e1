//! Draws a scenario from a seed.
//!
//! Each seed turns on only a few kinds of steps and of load. Two rare steps then meet far more often than if
//! every scenario drew from all kinds: see Groce et al., "Swarm Testing", ISSTA 2012.

use fastrand::Rng;

use super::Scenario;

const STEPS: std::ops::RangeInclusive<usize> = 4..=12;

/// A kind of step. In a line, `{x|y}` stands for `x` or `y`. [`Draw::placeholder`] knows the other braces.
struct Kind {
    /// How likely a seed is to turn it on, relative to the others.
    weight: u32,
    needs: Needs,
    lines: &'static [&'static str],
}

#[derive(Clone, Copy)]
enum Needs {
    Nothing,
    Cluster,
    Single,
    Service,
    Input,
    Names,
    /// Retention that soon removes all that clients write.
    Retention,
    /// Pipelines that the API may change.
    Api,
}

const fn kind(weight: u32, needs: Needs, lines: &'static [&'static str]) -> Kind {
    Kind { weight, needs, lines }
}

/// These can also interrupt an action.
const FAULTS: &[Kind] = &[
    kind(6, Needs::Nothing, &["kill {some} {span}"]),
    kind(3, Needs::Nothing, &["stop {some} {span}", "reload {some}"]),
    kind(5, Needs::Cluster, &["pause {some} --for {time}"]),
    kind(6, Needs::Nothing, &["power {some} {span}", "power all --for {time}"]),
    kind(4, Needs::Nothing, &["disk {slow|hung|failing|unreadable|full|small} {some} {span}"]),
    kind(5, Needs::Cluster, &["cut {some} {|--one-way} {|--from {one}} {span}"]),
    kind(3, Needs::Cluster, &["delay {5ms|50ms|300ms} {some} {span}"]),
    kind(4, Needs::Cluster, &["throttle {50000|200000|1000000} {one} {span}"]),
    kind(4, Needs::Cluster, &["resets {1|5|20|100} {some} {span}"]),
    kind(2, Needs::Names, &["no-names {some} {span}"]),
    kind(4, Needs::Nothing, &["clock {-86400|86400|-86400|86400|-60|-2|2|60} {some} {span}"]),
    kind(3, Needs::Nothing, &["slow-clients {habit} {some} {span}"]),
];

const ACTIONS: &[Kind] = &[
    kind(2, Needs::Nothing, &["wait {long}"]),
    kind(2, Needs::Cluster, &["cut {all|{some}} --for 5min\nwait {long}"]),
    kind(4, Needs::Nothing, &["burst {20|60} --padding {20000|200000}"]),
    kind(1, Needs::Nothing, &["burst {1|2} --padding 3500000"]),
    kind(1, Needs::Nothing, &["stall {one}"]),
    kind(
        6,
        Needs::Cluster,
        &["settle\nslow-clients {habit} {leader|leader|all}\nwait {time}\nstop {leader|{one}} {span}"],
    ),
    kind(10, Needs::Retention, &["fill"]),
    kind(
        8,
        Needs::Nothing,
        &["damage {one} {harm} {file} {||--last|--last|--at {8|20|50}} {||--live}{start}"],
    ),
    kind(4, Needs::Cluster, &["damage {one} {harm} {orders/stream|list}/{journal|raft}/*.segment --last"]),
    kind(6, Needs::Cluster, &["damage-all {*|{segments}|orders/stream/journal/*.segment} {|--live}{start}"]),
    kind(12, Needs::Single, &["damage a {harm} {file} {||--last}"]),
    kind(5, Needs::Cluster, &["wipe {one}{start}", "wipe {one}{start}", "move-out {one} {|{pipeline}}"]),
    kind(
        3,
        Needs::Cluster,
        &["copy {one} {one}{start}", "revert {one} {time}", "copy-all {|--except {one}}", "copy-slowly"],
    ),
    kind(
        5,
        Needs::Cluster,
        &["promote {one} {|{pipeline}}", "promote {one} {|{pipeline}}", "resolve {one} {|--without {one}}"],
    ),
    kind(4, Needs::Api, &["change {one} {pipeline} {retention}"]),
    kind(2, Needs::Nothing, &["reconfigure {||--invalid}"]),
    kind(2, Needs::Api, &["edit {one} {one}"]),
    kind(4, Needs::Api, &["delete {one} {pipeline}", "create {one}"]),
    kind(5, Needs::Nothing, &["group {one} {|--idle}"]),
    kind(1, Needs::Nothing, &["stop-stages {one}"]),
    kind(4, Needs::Service, &["snapshot {one}"]),
    kind(8, Needs::Service, &["skip {one} {|--restart}", "upgrade-service {one}"]),
    kind(6, Needs::Service, &["diverge {one}", "accept-divergence {one}"]),
    kind(8, Needs::Input, &["rotate-input", "spoil-input"]),
    kind(3, Needs::Nothing, &["backup {one} {||--full} {|--keep {1|2} {|--remove-deleted}}"]),
    kind(
        4,
        Needs::Nothing,
        &[
            "backup {one}",
            "restore {one} {|--stopped|--local}",
            "restore-cluster {one}",
            "restore-server {one}",
        ],
    ),
    kind(6, Needs::Single, &["convert"]),
    kind(4, Needs::Cluster, &["add {one} {|||--remote}", "leave {one}", "leave {one},{one}", "remove {one}"]),
    kind(3, Needs::Cluster, &["replace {one} {|--dead}"]),
    kind(2, Needs::Cluster, &["rename {one}", "move {one}"]),
    kind(
        3,
        Needs::Cluster,
        &[
            "recover {one},{one} {|--at-once|--resolve} {|--comeback}",
            "recover {one},{one} --damaged {|--checkpoint {pipeline|list}} {|--comeback}",
            "recover {one},{one} {||--damaged} --comeback --missed {deletion|retention}",
        ],
    ),
    kind(1, Needs::Cluster, &["rotate-secret"]),
];

/// Every seed with `--replicas` turns this on.
const MOVES: Kind = kind(
    0,
    Needs::Nothing,
    &[
        "rebalance {one} --without {one}",
        "rebalance {one} --without {one}",
        "rebalance {one} --without {one}\nrebalance {one}",
        "add {one}\n{settle|wait {time}}\nrebalance {one}",
        "{leave|remove} {one}",
    ],
);

/// Every seed with `--remote` turns this on.
const SITES: Kind = kind(
    0,
    Needs::Nothing,
    &[
        "settle\n{cut|pause|power|delay 2s|disk hung} remote {span}\nwait 4s",
        "{cut|delay 300ms} remote\nburst {3|20}\nlose-site {||--empty}",
        "lose-site {|--caught-up} {||--empty}",
    ],
);

/// Every scenario may have these.
const COMMON: Kind = kind(0, Needs::Nothing, &["start {some}", "burst {1|3|20}", "burst {1|3|20}", "settle"]);

/// The steps while an `--unstarted` cluster is founded.
const FOUNDING: Kind = kind(
    0,
    Needs::Nothing,
    &[
        "start {some}\nwait {time}",
        "start {one}\nwait {time}",
        "cut {some} {|--one-way} {span}",
        "{kill|power|pause} {one} --for {time}",
    ],
);

/// The route's targets must recognise events that they have removed before a restart. These steps precede all
/// faults, because a full disk, damage or a deletion may cost a target its ids.
const RESEND: &str = "wait {10s|20s|30s}\nstop {all|leader} --for {time}\nresend {one}";

/// The option for the service with a new build, which each of its seeds deploys between the other steps.
const DEPLOYED: &str = "service fees";

/// The service with partitions, which half of the seeds with `--replicas` or `--remote` run.
const PARTITIONED: &str = "bank";

const MAX_SERVERS: usize = 7;

/// The option for the service that logs its requests as they are, so that padding makes its log grow.
const RAW_INPUTS: &str = "service ledger";

struct Draw {
    random: Rng,
    /// Includes the remote standbys.
    servers: usize,
    options: Vec<String>,
}

/// `services` are the names of the services that may run.
pub(crate) fn generate(seed: u64, services: &[String]) -> Scenario {
    let mut draw = Draw { random: Rng::with_seed(seed), servers: 0, options: vec![format!("seed {seed}")] };
    if draw.chance(30) {
        draw.spread_servers(services);
    } else {
        draw.plain_servers(services);
    }
    draw.cluster();
    let steps = draw.steps();
    let text = format!("cluster --{}\n{steps}", draw.options.join(" --"));
    Scenario::parse(&text).unwrap_or_else(|error| panic!("seed {seed} draws an invalid scenario: {error}"))
}

impl Draw {
    fn chance(&mut self, percent: u32) -> bool {
        self.random.u32(..100) < percent
    }

    fn option(&mut self, percent: u32, template: &str) {
        if self.chance(percent) {
            let option = self.expand(template);
            self.options.push(option);
        }
    }

    fn has(&self, option: &str) -> bool {
        self.options.iter().any(|it| it.split(' ').next() == Some(option))
    }

    fn deploys(&self) -> bool {
        self.options.iter().any(|it| it == DEPLOYED)
    }

    fn service(&mut self, percent: u32, services: &[String]) {
        if !services.is_empty() && !self.has("service") {
            self.option(percent, &format!("service {{{}}}", services.join("|")));
        }
    }

    fn plain_servers(&mut self, services: &[String]) {
        self.servers = self.random.choice([1, 1, 1, 3, 3, 3, 3, 3, 3, 5]).expect("there are choices");
        self.options.push(format!("servers {}", self.servers));
        self.service(35, services);
    }

    /// Draws a cluster with placement, a second site, or both.
    fn spread_servers(&mut self, services: &[String]) {
        let is_placed = self.chance(65);
        let voters = if is_placed { self.random.usize(4..=MAX_SERVERS) } else { 3 };
        let has_sites = !is_placed || self.chance(35);
        let remote = if has_sites { self.random.usize(1..=3).min(MAX_SERVERS - voters) } else { 0 };
        self.servers = voters + remote;
        self.options.push(format!("servers {voters}"));
        self.options.extend((remote > 0).then(|| format!("remote {remote}")));
        if is_placed {
            self.option(100, if voters > 5 { "replicas {3|3|3|4|5}" } else { "replicas 3" });
        }
        // Only the voters of a service hold up a new build's calls, and the check `deploy` expects all to.
        let services = services.iter().filter(|name| format!("service {name}") != DEPLOYED).cloned();
        let (partitioned, others): (Vec<_>, Vec<_>) = services.partition(|name| name == PARTITIONED);
        self.service(50, &partitioned);
        self.service(35, &others);
    }

    fn cluster(&mut self) {
        self.option(12, "gossip {all|first|ring}");
        if self.has("gossip") {
            self.option(40, "expect");
        }
        if self.servers > 1 {
            self.option(if self.has("gossip") { 60 } else { 3 }, "unstarted");
            self.option(20, "names {hosts|hosts|hosts|hosts|hosts|hosts|hosts|own-loopback}");
            self.option(50, "no-balance");
        }
        if self.has("names") {
            self.option(30, "lookups {20ms|20ms|300ms|300ms|1s|3s}");
        }
        self.option(25, "cores {1|8}");
        self.option(30, "sync {100us|5ms|30ms}");
        self.option(20, "stalls");
        self.option(40, "scrub {1s|5s}");
        self.option(20, "writeback");
        self.option(15, "configured");
        self.option(35, "retention {retention}");
        if self.options.iter().any(|it| it == RAW_INPUTS) {
            self.option(40, "log-retention {8s|256KiB|1MiB}");
        }
        self.option(30, "routes {all|{retention}}");
        self.option(25, "archive");
        self.option(15, "input");
        self.option(if self.deploys() { 100 } else { 70 }, "pace {30ms|100ms|100ms|300ms|1s}");
        if self.has("pace") {
            self.option(25, "padding {2000|20000|100000}");
            self.option(20, "conditions");
        }
        if self.has("pace") && self.has("service") {
            self.option(50, "connect");
        }
    }

    fn allows(&self, kind: &Kind) -> bool {
        match kind.needs {
            Needs::Nothing => true,
            Needs::Cluster => self.servers > 1,
            Needs::Single => self.servers == 1,
            Needs::Service => self.has("service"),
            Needs::Input => self.has("input"),
            Needs::Names => self.has("names"),
            Needs::Retention => {
                let frees_orders =
                    self.has("retention") && !self.options.iter().any(|it| it == "retention 3600s");
                self.has("log-retention") || frees_orders && !self.has("routes")
            }
            Needs::Api => !self.has("configured"),
        }
    }

    /// Turns on up to `most` kinds.
    fn swarm(&mut self, all: &'static [Kind], most: usize) -> Vec<&'static Kind> {
        let allowed = all.iter().filter(|kind| self.allows(kind));
        let urn: Vec<_> = allowed.flat_map(|kind| vec![kind; kind.weight as usize]).collect();
        (0..self.random.usize(1..=most)).map(|_| urn[self.random.usize(..urn.len())]).collect()
    }

    fn line(&mut self, kinds: &[&Kind]) -> String {
        let lines = kinds[self.random.usize(..kinds.len())].lines;
        let template = lines[self.random.usize(..lines.len())];
        self.expand(template)
    }

    fn steps(&mut self) -> String {
        let faults = self.swarm(FAULTS, 2);
        let mut actions = self.swarm(ACTIONS, 3);
        // Each is drawn as often as all the other actions together.
        let others = actions.len();
        for (option, kind) in [("replicas", &MOVES), ("remote", &SITES)] {
            actions.extend(vec![kind; if self.has(option) { others } else { 0 }]);
        }
        let mut lines = vec![self.expand("burst {1|3|20}")];
        if self.chance(25) {
            lines.push(self.expand("group a {|--idle}"));
        }
        for _ in 0..self.random.usize(STEPS) {
            let line = match self.random.u32(..10) {
                0..2 => self.line(&[&COMMON]),
                2..5 => self.line(&faults),
                5..8 => self.line(&actions),
                _ => {
                    let action = self.line(&actions);
                    let mut fault = self.line(&faults);
                    if self.chance(15) {
                        fault = self.expand("{kill|power|cut} operator --for {time}");
                    }
                    format!("{action} | {} {fault}", self.time(0.001, 3.0))
                }
            };
            lines.push(line);
            if self.chance(50) {
                lines.push(self.expand("wait {time}"));
            }
        }
        for _ in 0..if self.deploys() { self.servers } else { 0 } {
            let mut line = self.expand("deploy {one} {|--kill}");
            if self.chance(30) {
                line = format!("{line} | {} {}", self.time(0.001, 3.0), self.line(&faults));
            }
            let wait = self.expand("{|\nwait {time}|\nwait {time}}");
            lines.insert(self.random.usize(1..=lines.len()), line + &wait);
        }
        if self.has("routes") && !self.has("retention") && !self.has("configured") && self.chance(40) {
            lines.insert(1, self.expand(RESEND));
        }
        if self.has("unstarted") {
            for _ in 0..self.random.usize(3..=8) {
                lines.insert(0, self.line(&[&FOUNDING]));
            }
        }
        lines.join("\n")
    }

    /// Draws each order of magnitude equally often.
    fn time(&mut self, least_seconds: f64, most_seconds: f64) -> String {
        let seconds = least_seconds * (most_seconds / least_seconds).powf(self.random.f64());
        if seconds < 2.0 { format!("{:.0}ms", seconds * 1000.0) } else { format!("{seconds:.0}s") }
    }

    fn placeholder(&mut self, name: &str) -> Option<String> {
        let template = match name {
            "time" => return Some(self.time(0.03, 12.0)),
            "long" => return Some(self.time(6.0, 150.0)),
            "one" if self.servers > 5 => "{leader|a|b|c|d|e|f|g}",
            "one" if self.servers > 3 => "{leader|a|b|c|d|e}",
            "one" => "{leader|a|b|c}",
            "some" => "{{one}|{one}|{one}|{one},{one}|all}",
            "start" => "{|\nstart all}",
            "span" => "{|--for {time}|--for {time}}",
            "pipeline" if self.has("routes") => "{orders|even|odd}",
            "pipeline" => "orders",
            "retention" => "{2s|8s|3600s|256KiB|1MiB}",
            "habit" => "{all|all|all|half-head|half-body|trickle|reader|pipelined|socket}",
            "harm" => "{bit|bit|bit|block|truncated|missing}",
            "segments" => "{stream|list}/journal/*.segment",
            "file" if self.servers == 1 => "{*|*.json|*.segment|*.segment}",
            "file" => {
                "{*|*|stream/*.json|consumers/*|{stream|stream|list}/{journal|journal|raft}/*.segment|{segments}}"
            }
            _ => return None,
        };
        Some(self.expand(template))
    }

    /// Replaces the braces in a template, from the inside out.
    fn expand(&mut self, template: &str) -> String {
        let mut text = template.to_owned();
        while let Some(end) = text.find('}') {
            let start = text[..end].rfind('{').expect("the braces match");
            let inner = text[start + 1..end].to_owned();
            let parts: Vec<_> = inner.split('|').collect();
            let value =
                self.placeholder(&inner).unwrap_or_else(|| parts[self.random.usize(..parts.len())].into());
            text.replace_range(start..=end, &value);
        }
        // `leader` and `all` can't be part of a list.
        text.replace("leader,", "a,").replace(",leader", ",a")
    }
}
