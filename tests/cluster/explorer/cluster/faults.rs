//! Begins and ends the faults that destroy no durable data.

use std::fs;
use std::time::Duration;

use super::Cluster;
use super::server::Server;
use crate::scenario::{Fault, Span};
use crate::tracer::tasks::{self, now};
use crate::tracer::{Condition, DiskState, Effect};

/// What a fault affects. A later fault of the same part replaces the end of an earlier one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    Process,
    Threads,
    Disk,
    Names,
    Clock,
    Clients,
}

impl Cluster {
    pub(super) fn inject(&'static self, fault: Fault) {
        if !matches!(fault, Fault::SlowClients { .. }) {
            self.is_whole.set(false);
        }
        self.note_peers();
        match fault {
            Fault::Kill(span) => self.during(&span, Part::Process, Server::kill),
            Fault::Stop(span) => self.during(&span, Part::Process, Server::terminate),
            Fault::Power(span) => self.during(&span, Part::Process, cut_power),
            Fault::Pause(span) => self.during(&span, Part::Threads, |server| self.pause_server(server)),
            Fault::Reload { servers } => self.choose(&servers).into_iter().for_each(Server::reload),
            Fault::Disk { state, span } => self.during(&span, Part::Disk, |server| server.set_disk(state)),
            Fault::Cut { span, from, one_way } => {
                let others = from.map(|who| self.choose(&who));
                self.disturb_links(&span, others, one_way, Effect::Cut);
            }
            Fault::Delay { delay, span } => self.disturb_links(&span, None, false, Effect::Delay(delay)),
            Fault::Throttle { bytes_per_second, span } => {
                let effect = Effect::Limit { bytes_per_second: bytes_per_second.get() };
                self.disturb_links(&span, None, false, effect);
            }
            Fault::Resets { percent, span } => {
                self.disturb_links(&span, None, false, Effect::Resets { percent })
            }
            Fault::NoNames(span) => self.during(&span, Part::Names, |server| {
                fs::write(server.host.path("/etc/hosts"), "127.0.0.1 localhost\n")
                    .expect("the file has its block already");
                server.may_exit.set(true);
            }),
            Fault::Clock { seconds, span } => {
                self.during(&span, Part::Clock, |server| self.set_clock(server, seconds))
            }
            Fault::SlowClients { habit, span } => {
                self.during(&span, Part::Clients, |server| self.start_slow_clients(server, habit));
            }
        }
    }

    /// Returns the servers of a fault, and names them in the history.
    fn announce(&self, span: &Span) -> Vec<&'static Server> {
        let servers = self.choose(&span.servers);
        let names: Vec<_> = servers.iter().map(|server| server.to_string()).collect();
        self.tell(&format!("  that is {}", names.join(", ")));
        servers
    }

    fn during(&'static self, span: &Span, part: Part, begin: impl Fn(&'static Server)) {
        for server in self.announce(span) {
            begin(server);
            let mut ends = server.fault_ends.borrow_mut();
            ends.remove(&part).into_iter().for_each(tasks::cancel);
            if let Some(time) = span.time {
                ends.insert(part, self.later(time, self.end_fault(server, part)));
            }
        }
    }

    async fn end_fault(&self, server: &Server, part: Part) {
        match part {
            Part::Process => self.start_after_stop(server).await,
            Part::Threads => self.resume_server(server),
            Part::Disk => server.set_disk(DiskState::Healthy),
            Part::Names => self.write_host_names_of(server),
            Part::Clock => self.set_clock(server, 0),
            Part::Clients => server.end_slow_clients(),
        }
    }

    fn disturb_links(
        &self,
        span: &Span,
        others: Option<Vec<&'static Server>>,
        one_way: bool,
        effect: Effect,
    ) {
        let end = span.time.map_or(Duration::MAX, |time| now() + time);
        let others = others.unwrap_or_else(|| self.servers.borrow().clone());
        let servers = self.announce(span);
        // A part of the cluster keeps its own links, and the whole cluster loses all.
        let keeps_own_links = servers.len() < self.members().len();
        let mut conditions = self.machines.network.conditions.borrow_mut();
        for server in &servers {
            for other in &others {
                if other == server || keeps_own_links && servers.contains(other) {
                    continue;
                }
                conditions.push(Condition { from: server.host, to: other.host, effect, end });
                if !one_way && !servers.contains(other) {
                    conditions.push(Condition { from: other.host, to: server.host, effect, end });
                }
            }
        }
    }

    /// Cuts all links between `servers` and those of `others` that aren't among them, until the faults end.
    pub(super) fn cut_off(&self, servers: &[&'static Server], others: &[&'static Server]) {
        self.is_whole.set(false);
        self.note_peers();
        let mut conditions = self.machines.network.conditions.borrow_mut();
        let (effect, end) = (Effect::Cut, Duration::MAX);
        for server in servers {
            for other in others.iter().filter(|other| !servers.contains(other)) {
                conditions.push(Condition { from: server.host, to: other.host, effect, end });
                conditions.push(Condition { from: other.host, to: server.host, effect, end });
            }
        }
    }

    pub(super) fn resolves_names(&self, server: &Server) -> bool {
        fs::read_to_string(server.host.path("/etc/hosts")).is_ok_and(|names| names.contains(".test"))
    }

    /// Whether all members run, and no fault is under way. Their data may still be damaged.
    pub(super) fn is_calm(&self) -> bool {
        self.has_good_links() && self.members().iter().all(|server| self.works(server))
    }

    pub(super) fn works(&self, server: &Server) -> bool {
        server.is_up() && server.disk() == DiskState::Healthy && self.resolves_names(server)
    }

    pub(super) fn has_good_links(&self) -> bool {
        self.machines.network.conditions.borrow().iter().all(|condition| condition.end <= now())
    }

    /// Members that are down stay down.
    pub(super) fn end_faults(&self) {
        self.end_faults_except_clocks();
        for server in self.servers.borrow().iter().chain([&self.operator]) {
            self.set_clock(server, 0);
        }
    }

    pub(super) fn end_faults_except_clocks(&self) {
        self.servers.borrow().iter().for_each(|server| server.end_slow_clients());
        self.pending_faults.take().into_iter().for_each(tasks::cancel);
        for _ in 0..self.awaited_interruptions.take() {
            self.tell("  an earlier step's interruption is dropped, because it hasn't begun yet");
            self.report.borrow_mut().skipped += 1;
        }
        self.machines.network.conditions.take();
        for server in self.members().into_iter().chain([self.operator]) {
            server.host.has_power.set(true);
            server.set_disk(DiskState::Healthy);
            self.resume_server(server);
        }
        self.write_host_names();
    }
}

pub(super) fn cut_power(server: &Server) {
    server.kill();
    server.host.lose_power().expect("the disk's files can be rearranged");
}
