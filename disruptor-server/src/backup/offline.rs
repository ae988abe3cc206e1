//! Restores pipelines into a data directory while no server runs.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use disruptor_api::Definition;
use disruptor_api::backup::Record;

use super::{Options, Unpacker};
use crate::Error;
use crate::pipelines::{DirectoryLock, Refusal, has_pipeline, move_into_place};

/// A locked data directory, into which you can restore pipelines. No server can use the directory until this
/// value is dropped.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    options: Options,
    _lock: DirectoryLock,
}

impl DataDirectory {
    /// Locks a data directory. Creates the directory if it doesn't exist.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the directory can't be created, or if a server is using it.
    pub fn lock(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref().to_owned();
        match DirectoryLock::take(&path) {
            Ok(lock) => Ok(Self { path, options: Options::default(), _lock: lock }),
            Err(error) => Err(Error::Data { path, error }),
        }
    }

    /// Sets whether the stages of restored pipelines stay stopped until an operator starts them.
    #[must_use]
    pub fn stopped(self, is_stopped: bool) -> Self {
        Self { options: Options { is_stopped }, ..self }
    }

    /// Whether the directory has this pipeline. If a file or subdirectory has the name but holds no pipeline,
    /// this returns false, but [`restore`](Self::restore) still fails.
    #[must_use]
    pub fn has(&self, pipeline: &str) -> bool {
        has_pipeline(&self.path.join(pipeline))
    }

    /// Whether a restore stops the stages of a pipeline with this definition, until an operator starts them.
    #[must_use]
    pub fn stops(&self, definition: &Definition) -> bool {
        self.options.stops(definition)
    }

    /// Restores a pipeline from its backup records, which `disruptor_client::Backup::records` returns.
    /// Returns the definition from the backup. A replicated pipeline is restored as a local pipeline.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the pipeline exists, if the records are invalid, or if the directory can't
    /// be written. In these cases, nothing is changed.
    pub fn restore(&self, pipeline: &str, records: &mut dyn Read) -> Result<Definition, Error> {
        let failed = |error| Error::Data { path: self.path.clone(), error };
        let refused = |refusal: Refusal| failed(io::Error::other(refusal.into_text()));
        // The unpacker writes to a temporary directory, and removes it if a step fails. The pipeline exists
        // only once `move_into_place` has renamed that directory.
        let mut unpacker = Unpacker::new(&self.path, pipeline);
        let mut record = Vec::new();
        while Record::read(records, &mut record).map_err(failed)? {
            unpacker.add(&record).map_err(refused)?;
        }
        let definition = unpacker.finish(self.options).map_err(refused)?;
        move_into_place(unpacker.directory(), &self.path, &definition.name).map_err(refused)?;
        Ok(definition)
    }
}
