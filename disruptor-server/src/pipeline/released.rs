//! Public functions that earlier releases had, and that take or return frozen views. Each function wraps an
//! equivalent that uses the types of `disruptor-api`.
//!
//! A *view* is a copy of such a type that never gains a field, so that programs written against a release
//! still compile. The helper `list` converts each element of a `Vec`: here, each problem to the released
//! type.

use std::path::Path;

use disruptor_engine::config::Problem;

use super::{Allowed, ExampleResult, Pipeline, StageKinds, examples};
use crate::released::{Definition, PipelineStatus, list};

impl Pipeline {
    /// Equivalent to [`new`](Self::new).
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn create(
        directory: &Path,
        definition: Definition,
        kinds: &StageKinds,
    ) -> Result<Self, Vec<Problem>> {
        Self::new(directory, definition.into(), kinds).map_err(list)
    }

    /// Opens the pipeline that [`new`](Self::new) created in this directory.
    ///
    /// # Errors
    /// Fails for the same reasons as [`new`](Self::new), or if the directory contains no pipeline.
    pub fn open(directory: &Path, kinds: &StageKinds) -> Result<Self, Vec<Problem>> {
        super::read_definition(directory).and_then(|stored| Self::new(directory, stored, kinds)).map_err(list)
    }

    /// Equivalent to [`validate`](Self::validate).
    ///
    /// # Errors
    /// As [`validate`](Self::validate).
    pub fn check(definition: &Definition, kinds: &StageKinds) -> Result<(), Vec<Problem>> {
        Self::validate(&definition.clone().into(), kinds).map_err(list)
    }

    /// Returns a view of [`spec`](Self::spec).
    #[must_use]
    pub fn definition(&self) -> &Definition {
        self.released.get_or_init(|| self.spec().clone().into())
    }

    /// Returns a view of [`report`](Self::report).
    #[must_use]
    pub fn status(&self) -> PipelineStatus {
        self.report().into()
    }

    /// Removes the pipeline with all its events. A stuck stage doesn't prevent that.
    ///
    /// # Errors
    /// Returns a [`Problem`] if the files can't be removed.
    pub fn delete(&self) -> Result<(), Problem> {
        self.remove().map_err(Problem::from)
    }
}

impl StageKinds {
    /// Sets what stages and inputs may use.
    ///
    /// # Errors
    /// Returns every target and directory that is invalid.
    pub fn allow(&mut self, allowed: &Allowed) -> Result<(), Vec<Problem>> {
        self.permit(allowed).map_err(list)
    }
}

/// Runs all examples of a definition. Their pipelines are created in `directory`, which must be empty.
///
/// # Errors
/// Returns the [`Problem`]s in the definition, or the problems that prevent the examples from running.
pub fn try_examples(
    definition: &Definition,
    kinds: &StageKinds,
    directory: &Path,
) -> Result<Vec<ExampleResult>, Vec<Problem>> {
    examples::run_examples(&definition.clone().into(), kinds, directory).map_err(list)
}
