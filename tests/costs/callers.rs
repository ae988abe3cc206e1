//! The ways to call the service. Every call adds 1.

use std::io::{BufRead, BufReader, Write, stdin};
use std::net::SocketAddr;
use std::pin::Pin;
use std::process::{Child, ChildStderr, Command, Stdio};
use std::task::{Context, Waker};

use disruptor_client::Client;
use disruptor_service::{Pending, Service};
use testkit::LONG;

use crate::service::{NAME, Till};

/// The variable that gives the client's process the server's address.
const ADDRESS: &str = "COSTS_SERVER";

pub(crate) trait Caller {
    /// Starts this many calls.
    fn send(&mut self, calls: usize);

    /// Waits for their replies.
    fn wait(&mut self);
}

pub(crate) struct InProcess {
    service: Service<Till<()>>,
    in_flight: Vec<Pending<u64>>,
}

impl InProcess {
    pub(crate) fn new(service: Service<Till<()>>) -> Self {
        Self { service, in_flight: Vec::new() }
    }
}

impl Caller for InProcess {
    fn send(&mut self, calls: usize) {
        self.in_flight.extend((0..calls).map(|_| self.service.send(&1).expect("accepted")));
    }

    fn wait(&mut self) {
        for pending in self.in_flight.drain(..) {
            pending.wait().expect("answered");
        }
    }
}

/// Polls each call once, as a task would.
pub(crate) struct Polled(pub(crate) InProcess);

impl Caller for Polled {
    fn send(&mut self, calls: usize) {
        let InProcess { service, in_flight } = &mut self.0;
        let sent = (0..calls).map(|_| service.send(&1).expect("accepted"));
        in_flight.extend(sent.filter_map(|mut call| {
            let polled = Pin::new(&mut call).poll(&mut Context::from_waker(Waker::noop()));
            polled.map(|outcome| outcome.expect("answered")).is_pending().then_some(call)
        }));
    }

    fn wait(&mut self) {
        self.0.wait();
    }
}

/// A client in a process of its own, so that its work isn't counted as the server's.
pub(crate) struct Remote {
    process: Child,
    reports: BufReader<ChildStderr>,
    report: String,
}

impl Remote {
    pub(crate) fn start(server: SocketAddr) -> Self {
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command.args(["--ignored", "--exact", "child", "--nocapture"]).env(ADDRESS, server.to_string());
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut process = command.spawn().expect("started");
        let reports = BufReader::new(process.stderr.take().expect("it is piped"));
        Self { process, reports, report: String::new() }
    }
}

impl Caller for Remote {
    fn send(&mut self, calls: usize) {
        writeln!(self.process.stdin.as_mut().expect("it is piped"), "{calls}").expect("the client runs");
    }

    fn wait(&mut self) {
        self.report.clear();
        self.reports.read_line(&mut self.report).expect("read");
        if self.report != "answered\n" {
            let rest = (&mut self.reports).lines();
            panic!("the client failed: {}{:?}", self.report, rest.map_while(Result::ok).collect::<Vec<_>>());
        }
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

/// The client's process. Each line of its input is a number of calls to have in flight at once.
pub(crate) fn run_client() {
    let Ok(server) = std::env::var(ADDRESS) else { return };
    let service = Client::builder(server).timeout(LONG).build().expect("an address").service(NAME);
    for line in stdin().lines() {
        let calls: usize = line.expect("read").parse().expect("a number");
        let in_flight: Vec<_> = (0..calls).map(|_| service.send::<u64>(&1).expect("accepted")).collect();
        for pending in in_flight {
            pending.wait().expect("answered");
        }
        eprintln!("answered");
    }
}
