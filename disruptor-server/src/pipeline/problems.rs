//! Turns the errors of files and streams into problems. A problem keeps its [cause](ProblemCause) beside its
//! text, because the server's reaction depends on it.

use std::io;

use disruptor_api::{Problem, ProblemCause, build};
use disruptor_engine::{Error, system};
use rustix::io::Errno;

/// Returns the problem of a pipeline whose stream can't be opened.
pub(super) fn unopened(error: &Error) -> Problem {
    let Some(damage) = error.damage() else { return stream_failed(error) };
    // `error.damage()` also counts a read that has failed with `EIO` as damage. Unlike real damage, such a
    // read may succeed later, so it gets the cause `Unreadable`.
    let cause = match cause_of_stream(error) {
        ProblemCause::DiskError => ProblemCause::Unreadable,
        _ => ProblemCause::Damage,
    };
    let problem = Problem::new(damage.message).help("check the disk");
    build!(Problem { cause, ..problem })
}

pub(super) fn stream_failed(error: &Error) -> Problem {
    build!(Problem { cause: cause_of_stream(error), ..Problem::new(system::explain(error)) })
}

/// Returns the problem for a failed operation on a file. `context` says what has failed, such as "cannot
/// write FILE".
pub(crate) fn file_failed(context: &str, error: &io::Error) -> Problem {
    let text = format!("{context}: {}", system::explain(error));
    build!(Problem { cause: cause_of(error), ..Problem::new(text) })
}

fn cause_of_stream(error: &Error) -> ProblemCause {
    use disruptor_journal::Error as JournalError;
    match error {
        Error::Io { error, .. } | Error::Journal(JournalError::Io { source: error, .. }) => cause_of(error),
        // The OS has refused to start a thread. The journal returns the same error if its helper thread has
        // panicked, so that case counts as `NoRoom` too.
        Error::Thread(_) | Error::Journal(JournalError::Helper(_)) => ProblemCause::NoRoom,
        _ => ProblemCause::Other,
    }
}

fn cause_of(error: &io::Error) -> ProblemCause {
    // `NoRoom` stands for any exhausted resource: disk space, file descriptors or memory.
    match Errno::from_io_error(error) {
        Some(Errno::NOSPC | Errno::MFILE | Errno::NFILE | Errno::NOMEM) => ProblemCause::NoRoom,
        Some(Errno::IO) => ProblemCause::DiskError,
        _ => ProblemCause::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_is_that_of_the_error_whatever_the_path_says() {
        let cause = |path: &str, errno: Errno| {
            stream_failed(&Error::Io { action: "open", path: path.into(), error: errno.into() }).cause
        };
        assert_eq!(cause("orders", Errno::NOSPC), ProblemCause::NoRoom);
        assert_eq!(cause("orders", Errno::IO), ProblemCause::DiskError);
        assert_eq!(cause(&io::Error::from(Errno::IO).to_string(), Errno::ACCESS), ProblemCause::Other);
    }

    #[test]
    fn a_failed_read_is_told_from_lasting_damage() {
        let unread = Error::Io { action: "read", path: "orders".into(), error: Errno::IO.into() };
        assert_eq!(unopened(&unread).cause, ProblemCause::Unreadable);
        let damaged = Error::Damaged { path: "orders".into(), reason: "its checksum is wrong" };
        assert_eq!(unopened(&damaged).cause, ProblemCause::Damage);
    }
}
