//! `disruptor ring`: inspects shared-memory rings and the taps that observers read from, and removes the ones
//! that dead processes left behind.

use clap::{Args, Subcommand};
use disruptor_ipc::{Error, Holder, Options, Owner, Ring as Opened, Snapshot, Status, TapFile};
use serde_json::{Value, json};

use crate::arguments::Shared;
use crate::failure::{Code, CommandError, Result};
use crate::output::{Format, confirm, count, show};

/// Inspect shared-memory rings, and clean up after dead processes
///
/// These are the rings of programs that use disruptor-ipc. The commands need no server.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor ring ls                    list all rings, with their processes
  disruptor ring inspect orders        show each stage, its process and its counters
  disruptor ring clean                 remove the rings that no process uses any more")]
pub(crate) struct Ring {
    /// The directory that holds the rings
    #[arg(long, global = true, value_name = "DIR", default_value = "/dev/shm")]
    dir: std::path::PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the rings, and the taps of observers
    #[command(alias = "list")]
    Ls,
    /// Show the stages of a ring, with their processes and counters
    Inspect {
        /// The ring's name
        name: String,
    },
    /// Remove rings and taps that no running process uses
    Clean {
        /// The rings and taps to remove [default: all]
        names: Vec<String>,
        /// Also remove rings with unhandled events, without asking for confirmation
        #[arg(long)]
        yes: bool,
    },
}

impl Ring {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        match &self.command {
            Command::Ls => {
                let (rings, taps) = self.names()?;
                let rings = rings.iter().map(|name| self.row(name));
                let rows: Value = rings.chain(taps.iter().map(|name| self.tap_row(name))).collect();
                let fields = ["name", "kind", "state", "published", "backlog", "processes", "problem"];
                show(shared.output, rows, &fields)
            }
            Command::Inspect { name } => self.inspect(name, shared.output),
            Command::Clean { names, yes } => {
                let (mut rings, mut taps) = self.names()?;
                if let Some(unknown) = names.iter().find(|name| !rings.contains(name) && !taps.contains(name))
                {
                    return Err(failure(Error::NoRing { ring: unknown.clone() }));
                }
                for found in [&mut rings, &mut taps] {
                    found.retain(|name| names.is_empty() || names.contains(name));
                }
                let rings = rings.iter().map(|name| self.clean(name, *yes));
                // If one ring or tap can't be removed, the others are still removed.
                let cleaned: Vec<_> = rings.chain(taps.iter().map(|name| self.clean_tap(name))).collect();
                cleaned.into_iter().collect()
            }
        }
    }

    /// Returns the names of all rings, and the names of all taps.
    fn names(&self) -> Result<(Vec<String>, Vec<String>)> {
        let rings = Opened::list_in(&self.dir);
        rings.and_then(|rings| Ok((rings, TapFile::list_in(&self.dir)?))).map_err(|error| {
            CommandError::usage(format!("cannot list the rings in {}: {error}", self.dir.display()))
        })
    }

    fn open(&self, name: &str) -> Result<Opened, Error> {
        Opened::open(Options::new(name).folder(&self.dir))
    }

    fn open_tap(&self, name: &str) -> Result<TapFile, Error> {
        TapFile::open(Options::new(name).folder(&self.dir))
    }

    /// Returns a ring's row in the list.
    fn row(&self, name: &str) -> Value {
        let ring = match self.open(name) {
            Ok(ring) => ring,
            Err(error) => return json!({ "name": name, "kind": "ring", "problem": error.to_string() }),
        };
        let (snapshot, owners) = (ring.snapshot(), ring.owners());
        let mut processes: Vec<_> =
            owners.iter().filter(|owner| owner.status.is_alive()).map(|owner| owner.pid).collect();
        processes.sort_unstable();
        processes.dedup();
        let backlog = snapshot.stages.iter().map(|stage| stage.backlog).max();
        json!({
            "name": name,
            "kind": "ring",
            "state": if processes.is_empty() { "abandoned".to_owned() } else { snapshot.state.to_string() },
            "published": snapshot.published,
            "backlog": backlog,
            "processes": processes,
        })
    }

    /// Returns a tap's row in the list. The row shows the backlog of the observers that gate the tap.
    fn tap_row(&self, name: &str) -> Value {
        let tap = match self.open_tap(name) {
            Ok(tap) => tap,
            Err(error) => return json!({ "name": name, "kind": "tap", "problem": error.to_string() }),
        };
        let (owner, copied) = (tap.owner(), tap.copied());
        let is_alive = owner.status.is_alive();
        json!({
            "name": name,
            "kind": "tap",
            "state": if is_alive { "running" } else { "abandoned" },
            "published": copied,
            "backlog": tap.holders().iter().map(|holder| copied - holder.next).max(),
            "processes": if is_alive { vec![owner.pid] } else { vec![] },
        })
    }

    fn inspect(&self, name: &str, format: Format) -> Result {
        let tap = self.open_tap(name).map(|tap| tap_parts(&tap)).unwrap_or_default();
        let ring = match self.open(name) {
            // A single-process pipeline has no ring in shared memory, but it may have a tap.
            Err(Error::NoRing { .. }) if !tap.is_empty() => None,
            ring => Some(ring.map_err(failure)?),
        };
        let snapshot = ring.as_ref().map(Opened::snapshot);
        let mut rows = ring
            .as_ref()
            .zip(snapshot.as_ref())
            .map(|(ring, snapshot)| parts(ring, snapshot))
            .unwrap_or_default();
        rows.extend(tap);
        let failure =
            snapshot.as_ref().and_then(|snapshot| snapshot.failure.as_ref()).map(ToString::to_string);
        if format.is_data() {
            let whole = json!({
                "name": name,
                "state": snapshot.as_ref().map(|snapshot| snapshot.state.to_string()),
                "slots": snapshot.as_ref().map(|snapshot| snapshot.ring),
                "dropped": snapshot.as_ref().map(|snapshot| snapshot.dropped),
                "failure": failure,
                "declaration": ring.as_ref().map(|ring| ring.declaration().lines().collect::<Vec<_>>()),
                "parts": rows,
            });
            return show(format, whole, &[]);
        }
        let fields = ["part", "process", "status", "cursor", "backlog", "events", "faults", "ended"];
        show(format, rows, &fields)?;
        if let Some(snapshot) = &snapshot {
            let Snapshot { state, ring, dropped, .. } = snapshot;
            anstream::println!("\n{name}: {state}, {ring} slots, {} dropped", count(*dropped, "event"));
        }
        if let Some(failure) = &failure {
            anstream::println!("failure: {failure}");
        }
        Ok(())
    }

    /// Removes a ring, unless a running process is attached to it.
    fn clean(&self, name: &str, yes: bool) -> Result {
        let ring = self.open(name).map_err(failure)?;
        if ring.owners().iter().any(|owner| owner.status.is_alive()) {
            anstream::println!("{name}: in use");
            return Ok(());
        }
        let backlog = ring.snapshot().stages.iter().map(|stage| stage.backlog).max().unwrap_or(0);
        if backlog > 0 {
            let events = count(backlog as u64, "event");
            confirm(&format!("{name} has {events} that some stages haven't handled. Remove the ring?"), yes)?;
        }
        ring.remove().map_err(failure)?;
        anstream::println!("{name}: removed");
        Ok(())
    }

    /// Removes a tap, unless its process is running.
    fn clean_tap(&self, name: &str) -> Result {
        let tap = self.open_tap(name).map_err(failure)?;
        if tap.owner().status.is_alive() {
            anstream::println!("{name}, a tap: in use");
            return Ok(());
        }
        tap.remove().map_err(failure)?;
        anstream::println!("{name}, a tap: removed");
        Ok(())
    }
}

/// Returns the rows of a ring's producer and stages.
fn parts(ring: &Opened, snapshot: &Snapshot) -> Vec<Value> {
    let owners = ring.owners();
    let mut rows = vec![process(&owners[0], "producer")];
    rows[0]["cursor"] = json!(snapshot.published);
    for owner in &owners[1..] {
        let label = owner.stage.as_deref().unwrap_or_default();
        let mut row = process(owner, label);
        // Each worker of a sharded stage gets a row, with the metrics of the whole stage.
        if let Some(stage) =
            snapshot.stages.iter().find(|stage| label.split('[').next() == Some(&stage.stage))
        {
            row["cursor"] = json!(stage.cursor);
            row["backlog"] = json!(stage.backlog);
            row["events"] = json!(stage.counters.events);
            row["faults"] = json!(stage.counters.faults);
            row["ended"] = json!(stage.ended);
        }
        rows.push(row);
    }
    rows
}

/// Returns the rows of a tap and of the observers that gate it.
fn tap_parts(tap: &TapFile) -> Vec<Value> {
    let copied = tap.copied();
    let mut rows = vec![process(&tap.owner(), "tap")];
    rows[0]["cursor"] = json!(copied);
    for Holder { process: owner, next, .. } in tap.holders() {
        let mut row = process(&owner, owner.stage.as_deref().unwrap_or_default());
        row["cursor"] = json!(next);
        row["backlog"] = json!(copied - next);
        rows.push(row);
    }
    rows
}

/// Returns the row of a ring's producer or stage.
fn process(owner: &Owner, part: &str) -> Value {
    let status = match owner.status {
        Status::Absent => "no process yet",
        Status::Alive => "alive",
        Status::Stopped => "stopped",
        Status::Left => "has left",
        Status::Dead => "dead",
        Status::Skipped => "dead, skipped",
        _ => "unknown",
    };
    let pid = (owner.pid != 0).then_some(owner.pid);
    json!({ "part": part, "process": pid, "status": status })
}

fn failure(error: Error) -> CommandError {
    let code = if let Error::NoRing { .. } = error { Code::Missing } else { Code::Failed };
    CommandError::new(code, error.to_string())
}
