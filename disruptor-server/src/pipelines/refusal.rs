//! Why a pipeline isn't created, changed or deleted.

use std::io;
use std::path::Path;

use disruptor_api::{Problem, ProblemCause};

pub(crate) type Result<T = (), E = Refusal> = std::result::Result<T, E>;

pub(crate) const OUTDATED: &str = "the definition has changed since you read it";

/// Why a pipeline isn't created, changed or deleted.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// The definition is invalid.
    Wrong(Vec<Problem>),
    /// Another pipeline has the name.
    Conflict(Problem),
    /// The definition isn't the one that the caller has edited.
    Outdated,
    /// The same request may succeed later.
    Later(Problem),
    /// The disk is full, or an OS limit has been reached.
    NoRoom(Problem),
    /// A file can't be changed.
    Failed(Problem),
}

impl Refusal {
    pub(crate) fn problems(self) -> Vec<Problem> {
        match self {
            Self::Wrong(problems) => problems,
            Self::Outdated => vec![Problem::new(OUTDATED)],
            Self::Conflict(it) | Self::Later(it) | Self::NoRoom(it) | Self::Failed(it) => vec![it],
        }
    }

    pub(crate) fn cannot_write_to(directory: &Path, error: &io::Error) -> Self {
        Self::Failed(Problem::new(format!("cannot write to {}: {error}", directory.display())))
    }

    /// Returns the problems in one line, without their help.
    pub(crate) fn into_text(self) -> String {
        let texts: Vec<_> = self.problems().into_iter().map(|problem| problem.text).collect();
        texts.join("; ")
    }

    pub(crate) fn deleted_meanwhile() -> Self {
        Self::Later(Problem::new("the pipeline was deleted meanwhile"))
    }
}

impl From<Vec<Problem>> for Refusal {
    /// Blames the definition, unless the only problem is one of the disk or a limit of the OS.
    fn from(mut problems: Vec<Problem>) -> Self {
        let [only] = &problems[..] else { return Self::Wrong(problems) };
        match only.cause {
            ProblemCause::NoRoom => Self::NoRoom(problems.remove(0)),
            ProblemCause::DiskError | ProblemCause::Unreadable => Self::Failed(problems.remove(0)),
            _ => Self::Wrong(problems),
        }
    }
}

/// Whether the only problem is a full disk or a limit of the OS.
pub(super) fn lacks_room(problems: &[Problem]) -> bool {
    matches!(problems, [only] if only.cause == ProblemCause::NoRoom)
}

/// Whether one of the problems may go away without a repair of the pipeline's files: an I/O error, a full
/// disk or a limit of the OS.
pub(super) fn may_be_temporary(problems: &[Problem]) -> bool {
    use ProblemCause::{DiskError, NoRoom, Unreadable};
    problems.iter().any(|problem| matches!(problem.cause, DiskError | NoRoom | Unreadable))
}

/// Whether a damaged or unreadable file is among the problems.
pub(crate) fn has_damage(problems: &[Problem]) -> bool {
    problems.iter().any(|problem| matches!(problem.cause, ProblemCause::Damage | ProblemCause::Unreadable))
}

pub(super) fn needs_cluster() -> Problem {
    Problem::new("the pipeline is replicated, but this server isn't part of a cluster")
        .at("/consistency")
        .help("start the server with --node and --peers, or leave `consistency` out")
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;
    use crate::pipeline::file_failed;

    #[test]
    fn an_error_of_the_disk_is_not_blamed_on_the_definition() {
        let refusal =
            |errno: Errno| Refusal::from(vec![file_failed("cannot write", &io::Error::from(errno))]);
        assert!(matches!(refusal(Errno::IO), Refusal::Failed(_)));
        assert!(matches!(refusal(Errno::NOSPC), Refusal::NoRoom(_)));
        assert!(matches!(Refusal::from(vec![needs_cluster()]), Refusal::Wrong(_)));
    }
}
