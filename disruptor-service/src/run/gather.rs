//! Before each run, the main process waits until every stage has a process.

use std::io::{self, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::shared::Shared;
use crate::base::declaration::Declaration;
use crate::base::failure::Failure;
use crate::base::sync::lock;
use crate::config::Config;
use crate::ring::link::downlink::Link;
use crate::ring::link::message::{self, Down, Hello};
use crate::ring::link::socket::{Listener, ring_name};
use crate::ring::link::{Role, STOP_POLL_INTERVAL, stopping};
use crate::stages::wiring::Wiring;

/// How long the main process waits for the first message of a connection, or for room in a socket.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the main process waits for stage processes before it prints a warning.
const WARNING_DELAY: Duration = Duration::from_secs(3);

/// Waits until each stage that runs outside this process has a connected process, and gives `wiring` the
/// `links` to those processes. Meanwhile, the status shows the missing stages.
pub(super) fn gather<D: Declaration>(shared: &Arc<Shared<D>>, wiring: &mut Wiring<D>) -> Result<(), Failure> {
    // Stages can run elsewhere only if the service has a directory, as `Places::check` ensures.
    let Some(directory) = shared.config.directory.as_deref() else { return Ok(()) };
    if wiring.stages_elsewhere.is_empty() {
        return Ok(());
    }
    let listener = Listener::bind(directory).map_err(|error| cannot_listen(directory, error))?;
    // A side run still uses its ring, so this run's ring needs another name.
    let has_side_run = wiring.ports.has_side_run.get();
    let ring = ring_name(directory, has_side_run).map_err(|error| cannot_listen(directory, error))?;
    let mut links = Vec::new();
    let missing = wiring.stages_elsewhere.clone();
    let gathered = accept_processes::<D>(shared, &listener, directory, missing, &mut links);
    // Even if `gathered` is an error, clear the missing stages, and give `wiring` the links made so far.
    shared.update(|current| current.status.missing_stages.clear());
    let shared = Arc::clone(shared);
    wiring.role = Some(Role::Main { ring, links, is_stopping: Box::new(move || shared.is_stopping()) });
    gathered
}

/// Accepts processes until each of the `missing` stages has one, and adds a link for each to `links`. Fails
/// if the service stops first, or if the listener fails.
fn accept_processes<D: Declaration>(
    shared: &Arc<Shared<D>>,
    listener: &Listener,
    directory: &Path,
    mut missing: Vec<usize>,
    links: &mut Vec<Arc<Link>>,
) -> Result<(), Failure> {
    let warn_at = Instant::now() + WARNING_DELAY;
    let mut has_warned = false;
    loop {
        let names: Vec<_> = missing.iter().map(|stage| D::STAGES[*stage].name).collect();
        // Compare first, because `update` wakes everyone who waits for a change of the service.
        if lock(&shared.current).status.missing_stages != names {
            shared.update(|current| current.status.missing_stages.clone_from(&names));
        }
        if missing.is_empty() {
            return Ok(());
        }
        if shared.is_stopping() {
            return Err(stopping());
        }
        if !has_warned && Instant::now() >= warn_at {
            has_warned = true;
            // Don't panic if stderr is closed.
            let _ = writeln!(
                io::stderr(),
                "the service `{}` is waiting for a process that runs `{}`: start a program that calls \
         `run_stages({directory:?})`",
                D::NAME,
                names.join("`, `"),
            );
        }
        // Wait only briefly, in order to notice a stop.
        let accepted =
            listener.accept(STOP_POLL_INTERVAL).map_err(|error| cannot_listen(directory, error))?;
        let Some(stream) = accepted else { continue };
        // A process that isn't admitted sees the connection close, and tries again.
        if let Ok(Some(link)) = admit::<D>(stream, shared, &mut missing) {
            links.push(link);
        }
    }
}

fn cannot_listen(directory: &Path, error: io::Error) -> Failure {
    Failure::storage(format!("cannot listen in {}: {error}", directory.display()))
}

/// Removes a leftover shared-memory ring, if there is one. A ring normally removes itself once all stages
/// have attached. It is left over if its run ends earlier.
pub(super) fn remove_ring(config: &Config) {
    let Some(directory) = config.directory.as_deref() else { return };
    for has_side_run in [false, true] {
        if let Ok(name) = ring_name(directory, has_side_run)
            && let Ok(ring) = disruptor_ipc::Ring::open(name)
        {
            ring.unlink();
        }
    }
}

/// Reads the greeting of a process that has connected, and moves every stage that the process can run from
/// `missing` to the returned link. Returns `None` if the process has another build, or can run none of the
/// missing stages.
fn admit<D: Declaration>(
    stream: UnixStream,
    shared: &Shared<D>,
    missing: &mut Vec<usize>,
) -> io::Result<Option<Arc<Link>>> {
    stream.set_read_timeout(Some(SOCKET_TIMEOUT))?;
    stream.set_write_timeout(Some(SOCKET_TIMEOUT))?;
    let (hello, _) = message::read::<Hello>(&stream)?;
    let build = message::describe_build::<D>(shared.config.version);
    if hello.build != build {
        // Tell the process why it is refused, and which build the main process has.
        message::write(&stream, &Down::Refused { build }, &[])?;
        return Ok(None);
    }
    let stages: Vec<_> = missing.extract_if(.., |stage| hello.stages.contains(stage)).collect();
    if stages.is_empty() {
        return Ok(None);
    }
    let names: Vec<_> = stages.iter().map(|stage| D::STAGES[*stage].name).collect();
    // The joined names are for error messages, which add the first and the last backtick.
    Ok(Some(Arc::new(Link::new(stream, stages, names.join("`, `")))))
}
