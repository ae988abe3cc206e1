//! Runs a process with a timeout.

use std::io::Read;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

/// How a process ended.
#[derive(Debug, PartialEq)]
pub(crate) enum Ended {
    /// The process exited with code 0 and printed this output.
    Printed(String),
    /// The process timed out and was killed.
    OutOfTime,
    /// The process exited with a nonzero code or couldn't be started. Contains the reason.
    Failed(String),
}

/// Runs a command, and stops it after `limit`. This process sleeps meanwhile, so it takes no time from the
/// command.
pub(crate) fn run(command: &mut Command, limit: Duration) -> Ended {
    let deadline = Instant::now() + limit;
    let spawned = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = match spawned {
        Ok(child) => child,
        Err(error) => return Ended::Failed(format!("{command:?} does not start: {error}")),
    };
    let printed = collected(child.stdout.take());
    let said = collected(child.stderr.take());
    let text = match printed.recv_timeout(limit) {
        Ok(text) => text,
        Err(RecvTimeoutError::Timeout) => return stopped(&mut child),
        Err(RecvTimeoutError::Disconnected) => String::new(),
    };
    // The child has closed its output and should exit immediately, but it may still time out.
    loop {
        match child.try_wait() {
            Ok(Some(status)) if status.success() => return Ended::Printed(text),
            Ok(Some(status)) => {
                let said = said.recv_timeout(Duration::from_secs(1)).unwrap_or_default();
                return Ended::Failed(format!("{status}: {}", said.trim()));
            }
            Ok(None) if Instant::now() < deadline => thread::sleep(Duration::from_millis(1)),
            Ok(None) => return stopped(&mut child),
            Err(error) => return Ended::Failed(format!("{command:?}: {error}")),
        }
    }
}

fn stopped(child: &mut Child) -> Ended {
    // Both calls fail only if the process has just exited on its own, which still counts as a timeout.
    let _ = child.kill();
    let _ = child.wait();
    Ended::OutOfTime
}

/// Reads a pipe to its end on a separate thread, which sleeps in the kernel while the pipe is empty.
fn collected(pipe: Option<impl Read + Send + 'static>) -> Receiver<String> {
    let (sender, receiver) = channel();
    thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut pipe) = pipe {
            // Ignore errors, because the bytes read before an error are still useful.
            let _ = pipe.read_to_end(&mut bytes);
        }
        let _ = sender.send(String::from_utf8_lossy(&bytes).into_owned());
    });
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, limit: Duration) -> Ended {
        run(Command::new("sh").args(["-c", script]), limit)
    }

    const LONG: Duration = Duration::from_secs(120);

    #[test]
    fn output_is_returned() {
        assert_eq!(shell("echo 12.5", LONG), Ended::Printed("12.5\n".to_owned()));
    }

    #[test]
    fn failure_has_the_error_output_and_the_exit_code() {
        let Ended::Failed(said) = shell("echo wrong sum >&2; exit 3", LONG) else { panic!("it failed") };
        assert!(said.contains("wrong sum") && said.contains('3'), "{said}");
        assert!(matches!(run(&mut Command::new("/nonexistent"), LONG), Ended::Failed(_)));
    }

    #[test]
    fn process_that_does_not_end_is_stopped() {
        let begun = Instant::now();
        assert_eq!(shell("exec sleep 600", Duration::from_millis(200)), Ended::OutOfTime);
        assert!(begun.elapsed() < Duration::from_secs(60));
        // The process times out even if it has closed its output.
        assert_eq!(shell("exec sleep 600 >&-", Duration::from_millis(200)), Ended::OutOfTime);
    }
}
