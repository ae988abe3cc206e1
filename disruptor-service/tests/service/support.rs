//! The steps that most tests take with any service. Each one panics at its caller if it fails.

use std::path::Path;

use disruptor_service::{
    Answer, Builder, CallError, Declaration, Error, Failure, Keeps, Phase, Sequence, Service, State, Stream,
};
use tempfile::TempDir;
use testkit::{LONG, until};
use tokio::runtime::Runtime;

use crate::bank::options;

pub(crate) fn temporary() -> TempDir {
    tempfile::tempdir().expect("a directory")
}

pub(crate) fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime")
}

/// Opens the `log` or the `outputs` in a service's directory.
#[track_caller]
pub(crate) fn open_stream(directory: impl AsRef<Path>, name: &str) -> Stream {
    options().open(directory.as_ref().join(name)).expect("opened")
}

#[track_caller]
pub(crate) fn refused(started: Result<impl std::fmt::Debug, Error>) -> Failure {
    match started {
        Err(Error::Failed(failure)) => failure,
        other => panic!("{other:?}"),
    }
}

pub(crate) trait Prepare<D: Declaration>: Sized {
    /// Gives the log and the outputs small segments.
    fn small(self) -> Self;

    fn started(self, directory: impl AsRef<Path>) -> Service<D>;

    /// Starts the service in a new directory.
    #[track_caller]
    fn fresh(self) -> (TempDir, Service<D>) {
        let scratch = temporary();
        let service = self.started(&scratch);
        (scratch, service)
    }
}

impl<D: Declaration> Prepare<D> for Builder<D> {
    fn small(self) -> Self {
        self.log(options()).outputs(options())
    }

    #[track_caller]
    fn started(self, directory: impl AsRef<Path>) -> Service<D> {
        self.start(directory).expect("started")
    }
}

pub(crate) trait Operate<D: Declaration> {
    fn service(&self) -> &Service<D>;

    #[track_caller]
    fn answer(&self, input: &D::Input) -> Answer<D::Reply> {
        self.service().call(input).expect("a reply")
    }

    #[track_caller]
    fn answers(&self, inputs: &[D::Input]) -> Answer<Vec<D::Reply>> {
        self.service().call_batch(inputs).expect("replies")
    }

    #[track_caller]
    fn call_once(&self, id: &str, input: &D::Input) -> Result<Answer<D::Reply>, CallError> {
        self.service().request().id(id).call(input)
    }

    #[track_caller]
    fn reply(&self, input: &D::Input) -> D::Reply {
        self.answer(input).value
    }

    #[track_caller]
    fn read<S: State, T: Send + 'static, const STAGE: usize>(
        &self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> T
    where
        D: Keeps<S, STAGE>,
    {
        self.service().query(read).expect("an answer").value
    }

    #[track_caller]
    fn reach(&self, phase: Phase) {
        until(&format!("the service is {phase:?}"), || self.service().status().phase == phase);
    }

    #[track_caller]
    fn recover(&self) {
        self.service().wait_until_recovered(LONG).expect("recovered");
    }

    #[track_caller]
    fn failed_at(&self) -> Sequence {
        self.service().status().failure.and_then(|it| it.sequence).expect("a failure at a sequence")
    }
}

impl<D: Declaration> Operate<D> for Service<D> {
    fn service(&self) -> &Self {
        self
    }
}
