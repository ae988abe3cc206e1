//! Configures, starts and stops servers, and runs the CLI.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::fs;
use std::net::SocketAddrV4;
use std::rc::Rc;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::Cluster;
use super::damage::Defect;
use super::effects::Pause;
use super::faults::Part;
use super::finding::{Checked, check, ensure};
use super::http::{Connection, TOKEN, TOKEN_SHA256};
use super::model::ORDERS;
use super::service::Service;
use crate::scenario::Names;
use crate::tracer::tasks::{TaskId, now, timeout};
use crate::tracer::{DiskState, Exit, Host, Process};

pub(super) const DATA: &str = "/disk/data";
pub(super) const ARCHIVE: &str = "/shared/archive";
pub(super) const INPUT: &str = "/shared/input/orders.ndjson";
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(10);

const HTTP_PORT: u16 = 8_080;
pub(super) const PEER_PORT: u16 = 7_946;

/// The manual promises an exit within 35 s of SIGTERM.
const STOP_TIME: Duration = Duration::from_secs(40);

/// By this time after its start, a server has installed its signal handlers.
pub(super) const HANDLER_TIME: Duration = Duration::from_secs(1);

/// After this time, the operator gives up on a command.
const COMMAND_TIME: Duration = Duration::from_secs(90);

pub(super) struct Server {
    pub(super) host: &'static Host,
    pub(super) name: RefCell<String>,
    pub(super) former_names: RefCell<Vec<String>>,
    /// Whether it starts the service with the variable that gives other results.
    pub(super) has_other_build: Cell<bool>,
    pub(super) has_new_build: Cell<bool>,
    pub(super) is_at_second_site: Cell<bool>,
    /// All that it has run, the latest last.
    processes: RefCell<Vec<Rc<Process>>>,
    /// Whether the latest process has been told to end, or is a command.
    pub(super) is_ending: Cell<bool>,
    has_ignored_stop: Cell<bool>,
    /// Whether the latest process has met a faulty disk or resolver, and so may exit with an error.
    pub(super) may_exit: Cell<bool>,
    /// Set while an operator works on it. Nothing else starts it meanwhile.
    pub(super) is_held: Cell<bool>,
    /// Set while it has local pipelines in place of the cluster's, so that their events prove nothing.
    pub(super) is_apart: Cell<bool>,
    /// When it last started, was paused or resumed, or its disk's state changed.
    pub(super) disturbed_at: Cell<Duration>,
    pub(super) pause: Cell<Option<Pause>>,
    /// When the last fault began before which it could reach another member.
    pub(super) had_peer_at: Cell<Duration>,
    /// Each pipeline's known end when it lost its replica. Set until the cluster settles.
    pub(super) forgotten: RefCell<Option<BTreeMap<String, u64>>>,
    pub(super) defect: RefCell<Option<Defect>>,
    pub(super) idle_connections: RefCell<Vec<Connection>>,
    pub(super) slow_clients: RefCell<Vec<TaskId>>,
    /// The task that will end its latest fault of each part.
    pub(super) fault_ends: RefCell<BTreeMap<Part, TaskId>>,
}

/// The result of a command.
pub(super) struct Ran {
    pub(super) exit: Exit,
    pub(super) output: String,
}

impl Ran {
    pub(super) fn is_ok(&self) -> bool {
        self.exit == Exit::Code(0)
    }
}

impl fmt::Display for Ran {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.exit, excerpt(&self.output))
    }
}

/// Shortens a text to a part of one line.
pub(super) fn excerpt(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(400).collect()
}

impl PartialEq for Server {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name.borrow())
    }
}

impl Server {
    pub(super) fn new(host: &'static Host) -> &'static Self {
        Box::leak(Box::new(Self {
            host,
            name: RefCell::new(host.name.clone()),
            former_names: RefCell::default(),
            has_other_build: Cell::new(false),
            has_new_build: Cell::new(false),
            is_at_second_site: Cell::new(false),
            processes: RefCell::default(),
            is_ending: Cell::new(false),
            has_ignored_stop: Cell::new(false),
            may_exit: Cell::new(false),
            is_held: Cell::new(false),
            is_apart: Cell::new(false),
            disturbed_at: Cell::new(now()),
            pause: Cell::new(None),
            had_peer_at: Cell::default(),
            forgotten: RefCell::default(),
            defect: RefCell::default(),
            idle_connections: RefCell::default(),
            slow_clients: RefCell::default(),
            fault_ends: RefCell::default(),
        }))
    }

    pub(super) fn http_address(&self) -> SocketAddrV4 {
        SocketAddrV4::new(self.host.address.get(), HTTP_PORT)
    }

    /// Returns its process, unless that has ended.
    pub(super) fn process(&self) -> Option<Rc<Process>> {
        self.processes.borrow().last().filter(|process| process.exit().is_none()).cloned()
    }

    /// Whether it runs, and is neither paused nor stopping.
    pub(super) fn is_up(&self) -> bool {
        !self.is_ending.get() && self.process().is_some_and(|process| !process.is_paused())
    }

    pub(super) fn has_stopped_cleanly(&self) -> bool {
        let exit = self.processes.borrow().last().and_then(|process| process.exit());
        exit == Some(Exit::Code(0)) && !self.may_exit.get()
    }

    pub(super) fn starts(&self) -> usize {
        self.processes.borrow().len()
    }

    /// Returns the output of its processes, from this start on.
    pub(super) fn output(&self, start: usize) -> String {
        self.processes.borrow()[start..].iter().map(|process| process.output()).collect()
    }

    /// Checks that its latest process hasn't panicked, or ended without a cause.
    pub(super) fn check_output(&self) -> Checked {
        let Some(process) = self.processes.borrow().last().cloned() else { return Ok(()) };
        let output = process.output();
        let panic = output.find("panicked at").map(|start| excerpt(&output[start..]));
        ensure!(panic.is_none(), Crash, "{self} has {}", panic.unwrap_or_default());
        ensure!(!self.has_ignored_stop.take(), Crash, "{self} still runs {STOP_TIME:?} after SIGTERM");
        let Some(exit) = process.exit() else { return Ok(()) };
        let has_cause = match exit {
            Exit::Signal(signal) => {
                self.is_ending.get() && [Signal::SIGKILL, Signal::SIGTERM].contains(&signal)
            }
            Exit::Code(_) if self.is_ending.get() => true,
            Exit::Code(code) => code != 0 && (self.may_exit.get() || self.defect.borrow().is_some()),
        };
        let last_lines = output.lines().rev().take(2).collect::<Vec<_>>();
        check!(has_cause, Crash, "{self} has ended with {exit}, after {last_lines:?}")
    }

    pub(super) fn launch(&self, program: &str, line: &str, variables: &[&str]) -> Rc<Process> {
        assert!(self.process().is_none(), "{self} runs one program at a time");
        let path = format!("/programs/{program}");
        let arguments: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
        let mut environment = vec![("DISRUPTOR_TOKEN", TOKEN)];
        environment.extend(variables.iter().map(|name| (*name, "1")));
        let process = Process::start(self.host, &path, &arguments, &environment);
        let process = process.unwrap_or_else(|error| panic!("{error}"));
        self.host.has_power.set(true);
        self.disturbed_at.set(now());
        self.processes.borrow_mut().push(Rc::clone(&process));
        process
    }

    pub(super) fn kill(&self) {
        if let Some(process) = self.process() {
            self.is_ending.set(true);
            process.kill();
        }
    }

    /// Sends SIGHUP, unless the server is so new that the signal might end it.
    pub(super) fn reload(&self) {
        if self.is_up() && now() > self.disturbed_at.get() + HANDLER_TIME {
            self.process().expect("it is up").signal(Signal::SIGHUP);
        }
    }

    pub(super) fn terminate(&self) {
        if let Some(process) = self.process() {
            self.is_ending.set(true);
            process.set_paused(false);
            process.terminate();
        }
    }

    /// Sends SIGTERM, and SIGKILL if that takes too long, as a service manager does.
    pub(super) async fn stop(&self) {
        let Some(process) = self.process() else { return };
        self.terminate();
        let start = now();
        if timeout(STOP_TIME, process.wait()).await.is_none() {
            self.has_ignored_stop.set(self.disturbed_at.get() < start);
        }
        process.kill();
    }

    pub(super) fn set_paused(&self, is_paused: bool) {
        if let Some(process) = self.process().filter(|process| process.is_paused() != is_paused) {
            process.set_paused(is_paused);
            self.disturbed_at.set(now());
        }
    }

    pub(super) fn disk(&self) -> DiskState {
        self.host.disk.state()
    }

    /// Whether a replica's status names this server as a voter.
    pub(super) fn votes_in(&self, replica: &Value) -> bool {
        replica["voters"].as_array().is_some_and(|voters| voters.contains(&self.to_string().into()))
    }

    pub(super) fn flush(&self) {
        self.host.disk.flush().expect("the files are readable");
    }

    pub(super) fn set_disk(&self, state: DiskState) {
        if state != self.disk() {
            self.host.disk.set_state(state).expect("the disk can be resized");
            self.disturbed_at.set(now());
            self.may_exit.set(true);
        }
    }
}

fn common_configuration() -> Value {
    json!({
        "server": {
            "tokens": [{"name": "explorer", "role": "admin", "sha256": TOKEN_SHA256}],
            "tls_proxy": true,
            "limits": {"read_timeout": format!("{READ_TIMEOUT:?}")},
        },
        "allow": {"directories": [ARCHIVE], "read": ["/shared/input"]},
    })
}

impl Cluster {
    /// The new server isn't started.
    pub(super) fn add_member(&self) -> &'static Server {
        let name = format!("n{}", self.servers.borrow().len() + 1);
        let host = self.machines.add_host(&name).unwrap_or_else(|error| panic!("{error}"));
        host.lookup_time.set(self.setup.lookups);
        let server = Server::new(host);
        server.has_other_build.set(self.members().first().is_some_and(|it| it.has_other_build.get()));
        server.has_new_build.set(self.servers.borrow().iter().any(|it| it.has_new_build.get()));
        if self.setup.names == Names::OwnLoopback && self.servers.borrow().len() < self.setup.servers {
            server.defect.replace(Some(Defect::OwnLoopback));
        }
        self.servers.borrow_mut().push(server);
        self.members.borrow_mut().push(server);
        self.write_host_names();
        server
    }

    pub(super) fn write_host_names(&self) {
        self.servers.borrow().iter().for_each(|server| self.write_host_names_of(server));
    }

    pub(super) fn write_host_names_of(&self, server: &Server) {
        let has_own_loopback = matches!(*server.defect.borrow(), Some(Defect::OwnLoopback));
        let mut text = "127.0.0.1 localhost\n".to_owned();
        for other in self.servers.borrow().iter() {
            let is_loopback = has_own_loopback && *other == server;
            let address = if is_loopback { [127, 0, 1, 1].into() } else { other.host.address.get() };
            writeln!(text, "{address} {}.test", other.host.name).expect("it is a string");
        }
        fs::write(server.host.path("/etc/hosts"), text).expect("the file has its block already");
    }

    pub(super) fn definition(&self, pipeline: &str) -> Value {
        let retention = self.model().logs[pipeline].retention.clone();
        let consistency = if self.is_replicated.get() { "quorum" } else { "local" };
        let mut definition = json!({"name": pipeline, "consistency": consistency, "retention": retention});
        if let Some(replicas) = self.replicas() {
            definition["replicas"] = replicas.into();
        }
        if pipeline != ORDERS {
            return definition;
        }
        if self.setup.routes.is_some() {
            let route = json!({"by": ".to", "cases": {"even": "even", "odd": "odd"}});
            definition["stages"]["spread"] = json!({"route": route});
        }
        if self.setup.archive {
            definition["stages"]["archive"] = json!({"file": {"directory": ARCHIVE}});
        }
        if self.setup.archive && self.setup.routes.is_some() {
            definition["flow"] = json!("< journal -> (spread, archive) >");
        }
        if self.setup.input {
            definition["inputs"]["lines"] = json!({"file": {"path": INPUT}});
        }
        definition
    }

    pub(super) fn peer_address(&self, peer: &Server) -> String {
        match self.setup.names {
            Names::Addresses => format!("{}:{PEER_PORT}", peer.host.address.get()),
            Names::Hosts | Names::OwnLoopback => format!("{}.test:{PEER_PORT}", peer.host.name),
        }
    }

    pub(super) fn configuration(&self, server: &Server, peers: &[&Server]) -> Value {
        let mut config = common_configuration();
        if let Some(interval) = self.setup.scrub {
            config["server"]["scrub"]["interval"] = format!("{interval:?}").into();
        }
        if self.is_replicated.get() {
            let mut cluster = json!({});
            if self.setup.gossip.is_none() {
                cluster["peers"] =
                    peers.iter().map(|peer| (peer.to_string(), self.peer_address(peer))).collect();
            } else if self.setup.expect {
                cluster["bootstrap_expect"] = self.members().len().into();
            }
            cluster["node"] = server.to_string().into();
            cluster["secrets"] = json!(*self.secrets.borrow());
            cluster["balance"] = (!self.setup.no_balance).into();
            if server.is_at_second_site.get() {
                cluster["second_site"] = true.into();
            }
            config["server"]["cluster"] = cluster;
        }
        if self.setup.configured {
            let streams = self.model().streams();
            let mut entries: Vec<_> = streams.iter().map(|name| self.definition(name)).collect();
            // An entry can't convert a local pipeline, so the operator leaves that to `cluster replicate`.
            // A restored one is local too.
            if self.is_replicated.get() {
                for entry in entries.iter_mut().filter_map(Value::as_object_mut) {
                    entry.remove("consistency");
                }
            }
            config["pipelines"] = entries.into();
        }
        for service in self.service.iter().flat_map(Service::and_partner) {
            let (retention, replicas) = (&self.setup.log_retention, self.replicas());
            let mut entry = json!({"name": service.name, "retention": retention, "replicas": replicas});
            let fields = entry.as_object_mut().expect("it is an object");
            fields.retain(|_, value| !value.is_null());
            if fields.len() > 1 {
                let mut pipelines = config["pipelines"].as_array().cloned().unwrap_or_default();
                pipelines.push(entry);
                config["pipelines"] = pipelines.into();
            }
        }
        config
    }

    /// Returns the file's path, which is the same on all machines.
    pub(super) fn write_configuration(&self, server: &Server, config: &Value) -> String {
        let path = format!("config/{}.json", server.host.name);
        fs::write(self.machines.shared.root.join(&path), config.to_string())
            .expect("the shared disk has room");
        format!("/shared/{path}")
    }

    /// Starts a server that is no member, and has no cluster, service or pipeline.
    pub(super) fn start_spare(&self) -> &'static Server {
        let host = self.machines.add_host(&format!("spare{}", self.next_number()));
        let spare = Server::new(host.unwrap_or_else(|error| panic!("{error}")));
        spare.is_apart.set(true);
        let config = self.write_configuration(spare, &common_configuration());
        let line = format!("serve --config {config} --data {DATA} --bind {}", spare.http_address());
        spare.launch("disruptor", &line, &[]);
        spare
    }

    /// Returns the environment variables that choose the build of a server's service.
    fn build_variables(&self, server: &Server) -> Vec<&str> {
        let Some(service) = &self.service else { return Vec::new() };
        let other = service.other_build.as_deref().filter(|_| server.has_other_build.get());
        let next = service.next_version.as_ref().filter(|_| self.has_next_version.get());
        let new = service.new_build.as_ref().filter(|_| server.has_new_build.get());
        [other, next.map(|it| &*it.variable), new.map(|it| &*it.variable)].into_iter().flatten().collect()
    }

    /// Like [`start`](Self::start), but first waits for the end of a server that is stopping.
    pub(super) async fn start_after_stop(&self, server: &Server) {
        if server.is_ending.get() && !server.is_held.get() {
            server.stop().await;
        }
        self.start(server);
    }

    /// Starts a member that is down, with the present members as its peers.
    pub(super) fn start(&self, server: &Server) {
        self.start_among(server, &self.members());
    }

    pub(super) fn release(&self, server: &Server) {
        server.is_held.set(false);
        self.start(server);
    }

    pub(super) fn start_among(&self, server: &Server, peers: &[&Server]) {
        server.host.has_power.set(true);
        if server.process().is_some() || server.is_held.get() || !self.members().contains(&server) {
            return;
        }
        self.note(server.check_output());
        let config = self.write_configuration(server, &self.configuration(server, peers));
        let (program, command) = self.service.as_ref().map_or(("disruptor", "serve"), |it| (&it.program, ""));
        let gossip = self.gossip_flags(server, peers);
        let line =
            format!("{command} {gossip} --config {config} --data {DATA} --bind {}", server.http_address());
        server.launch(program, &line, &self.build_variables(server));
        server.is_ending.set(false);
        server.may_exit.set(server.disk() != DiskState::Healthy || !self.resolves_names(server));
    }

    /// Runs the CLI on the operator's machine, against a server.
    pub(super) async fn command(&self, server: &Server, line: &str) -> Ran {
        let ran =
            self.run_cli(self.operator, &format!("--url http://{} {line}", server.http_address())).await;
        self.tell(&format!("  `{line}` against {server}: {ran}"));
        ran
    }

    /// Runs the CLI on a machine that runs nothing else.
    pub(super) async fn run_cli(&self, machine: &Server, line: &str) -> Ran {
        self.note(machine.check_output());
        let process = machine.launch("disruptor", line, &[]);
        machine.is_ending.set(true);
        timeout(COMMAND_TIME, process.wait()).await;
        process.kill();
        self.note(machine.check_output());
        Ran { exit: process.wait().await, output: process.output() }
    }
}
