//! The id that distinguishes a pipeline from earlier and later ones with the same name.

use std::path::Path;
use std::{fs, io};

use disruptor_api::Definition;
use disruptor_engine::files;

/// The file in a local pipeline's directory that stores the instance id as text.
const FILE: &str = "instance";

/// A random number that a pipeline gets when it is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub(crate) enum Instance {
    #[display("l{_0:x}")]
    Local(u64),
    /// The id in the cluster's list, which all replicas share.
    #[display("r{_0:x}")]
    Replicated(u64),
}

impl Instance {
    /// Reads the instance id of a local pipeline. If the pipeline has no id file yet, this assigns a new id
    /// and writes that file.
    ///
    /// Returns `None` if the file is damaged, or can't be read or written, for example on a full disk. The
    /// pipeline also works without an id.
    pub(super) fn of_local(directory: &Path) -> Option<Self> {
        let path = directory.join(FILE);
        match fs::read_to_string(&path) {
            Ok(text) => Self::parse(text.trim()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let new = Self::Local(fastrand::u64(..));
                files::replace(&path, format!("{new}\n").as_bytes()).ok().map(|()| new)
            }
            Err(_) => None,
        }
    }

    /// Parses what `Display` writes: `l` for local or `r` for replicated, and then the number in hexadecimal.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (kind, number) = text.split_at_checked(1)?;
        let number = u64::from_str_radix(number, 16).ok()?;
        match kind {
            "l" => Some(Self::Local(number)),
            "r" => Some(Self::Replicated(number)),
            _ => None,
        }
    }

    /// Whether the two instances definitely belong to different pipelines. A local and a replicated instance
    /// may be the same pipeline, because a local pipeline can be converted and keep its events.
    pub(crate) fn contradicts(self, other: Self) -> bool {
        self != other && std::mem::discriminant(&self) == std::mem::discriminant(&other)
    }
}

/// The pipeline that the caller of a change has read and edited.
#[derive(Debug)]
pub(crate) struct Original {
    pub(crate) definition: Definition,
    pub(crate) instance: Option<Instance>,
}

impl Original {
    /// Whether the pipeline was certainly deleted and created again since it was read as `self`. `current` is
    /// the id of the pipeline that has the same name now. Returns false if either id is unknown.
    pub(crate) fn is_replaced_by(&self, current: Option<Instance>) -> bool {
        let (Some(original), Some(current)) = (self.instance, current) else { return false };
        original.contradicts(current)
    }
}
