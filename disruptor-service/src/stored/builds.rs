//! The builds that a service's voters run. The leader keeps them in a note of the log, so that the next
//! leader also knows those of absent voters.

use std::any::type_name;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::sync::LazyLock;

use disruptor_engine::Stream;
use serde::{Deserialize, Serialize};

use super::contract::{Contract, INPUT, RAW_INPUT, StoredType};
use super::hashes;
use super::source::Source;
use crate::base::failure::{Failure, FailureKind};
use crate::base::status::BuildStatus;

pub(crate) const NOTE: &str = "builds";

/// The type and the owner of the ELF note in which a linker puts a hash of the whole file.
const BUILD_ID: &[u8] = b"\x03\0\0\0GNU\0";

/// Identifies this executable by its size and its start, if that has a build id, or else by all its bytes.
static EXECUTABLE: LazyLock<u64> = LazyLock::new(|| {
    let hash = || {
        let file = File::open(std::env::current_exe()?)?;
        let mut bytes = Vec::new();
        (&file).take(64 << 10).read_to_end(&mut bytes)?;
        if !bytes.windows(BUILD_ID.len()).any(|window| window == BUILD_ID) {
            (&file).read_to_end(&mut bytes)?;
        }
        io::Result::Ok(hashes::add(file.metadata()?.len(), &bytes))
    };
    hash().unwrap_or_default()
});

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Build {
    /// Differs if the code may differ.
    pub(crate) program: u32,
    pub(crate) version: u32,
    /// A hash of the version and the types. Builds with the same id save the same bytes for a state.
    pub(crate) id: u32,
    pub(crate) input: StoredType,
}

impl Build {
    pub(crate) fn new<D>(version: u32, contract: &Contract) -> Self {
        let types: Vec<_> = contract.parts.iter().map(|(_, codec)| (codec.stored_type)()).collect();
        let id = hashes::add(version.into(), &serde_json::to_vec(&types).expect("its keys are strings"));
        let input = contract.stored_type(RAW_INPUT).or_else(|| contract.stored_type(INPUT));
        Self {
            program: hashes::add(*EXECUTABLE ^ id, type_name::<D>().as_bytes()) as u32,
            version,
            id: id as u32,
            input: input.unwrap_or(StoredType::Own),
        }
    }

    pub(crate) fn status(&self) -> BuildStatus {
        BuildStatus { program: self.program, version: self.version }
    }
}

/// `docs/reference/formats.md` specifies the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Builds {
    /// The program of the last leader, unless the log is known to have the hashes of all its answers.
    pub(crate) leader: Option<u32>,
    /// The `max_event` of the last leader's log and outputs.
    #[serde(default)]
    pub(crate) max_events: Option<[usize; 2]>,
    /// The last build whose id all voters have had.
    pub(crate) common: Option<Build>,
    /// `None` until a voter has told its build.
    pub(crate) voters: BTreeMap<String, Option<Build>>,
}

impl Builds {
    pub(crate) fn load(log: &impl Source) -> Result<Self, Failure> {
        let Some(note) = log.note(NOTE).map_err(Failure::storage)? else { return Ok(Self::default()) };
        let unknown = |_| Failure::new(FailureKind::Version, "the recorded builds have an unknown format");
        serde_json::from_slice(&note).map_err(unknown)
    }

    pub(crate) fn save(&self, log: &Stream) -> Result<(), Failure> {
        log.save_note(NOTE, &serde_json::to_vec(self).map_err(Failure::storage)?).map_err(Failure::storage)
    }

    /// Returns the programs that may take over from the last leader, including its own.
    pub(crate) fn programs(&self) -> impl Iterator<Item = u32> {
        self.leader.into_iter().chain(self.voters.values().flatten().map(|build| build.program))
    }

    /// Returns the input type of each voter. One that hasn't told its build is taken to have the common one.
    pub(crate) fn input_types(&self) -> impl Iterator<Item = (&String, &StoredType)> {
        let known = self.voters.iter().map(|(name, build)| (name, build.as_ref().or(self.common.as_ref())));
        known.filter_map(|(name, build)| Some((name, &build?.input)))
    }
}
