//! Starts, feeds and joins pipelines. Each helper fails the test if its call returns an error.

use disruptor_pipeline::dynamic::{DynamicProducer, Handlers, Pollers, Publication, Stages};
use disruptor_pipeline::{Builder, Failure, Publisher, Running, Sequence};

pub(crate) trait Publishing: Publisher {
    /// Publishes the next slot as it is.
    #[track_caller]
    fn publish_blank(&mut self) -> Sequence {
        self.publish(|_| {}).expect("the pipeline is open")
    }

    #[track_caller]
    fn publish_blanks(&mut self, count: i64) {
        for _ in 0..count {
            self.publish_blank();
        }
    }

    /// Publishes slots as they are, and asserts that they get these sequences.
    #[track_caller]
    fn publish_sequences(&mut self, sequences: impl Iterator<Item = Sequence>) {
        for sequence in sequences {
            assert_eq!(self.publish_blank(), sequence);
        }
    }

    #[track_caller]
    fn publish_value(&mut self, value: Self::Event) -> Sequence {
        self.publish(|event| *event = value).expect("the pipeline is open")
    }

    /// Publishes each value with a call of its own.
    #[track_caller]
    fn publish_values(&mut self, values: impl Iterator<Item = Self::Event>) {
        for value in values {
            self.publish_value(value);
        }
    }
}

impl<P: Publisher> Publishing for P {}

#[track_caller]
pub(crate) fn start_built<E: Send + Sync + 'static, P: Publication + 'static>(
    builder: Builder<E, P>,
) -> (DynamicProducer<E, P>, Running<Handlers>) {
    builder.build().expect("a valid pipeline").spawn().expect("it starts")
}

/// Also returns the handle that adds and removes stages.
#[track_caller]
pub(crate) fn start_changeable<E: Send + Sync + 'static, P: Publication + 'static>(
    builder: Builder<E, P>,
) -> (DynamicProducer<E, P>, Running<Handlers>, Stages<E, P>) {
    let built = builder.build().expect("a valid pipeline");
    let stages = built.stages();
    let (producer, running) = built.spawn().expect("it starts");
    (producer, running, stages)
}

#[track_caller]
pub(crate) fn start_polled<E: Send + Sync + 'static, P: Publication + 'static>(
    builder: Builder<E, P>,
) -> (DynamicProducer<E, P>, Running<Handlers>, Pollers<E, P>) {
    builder.build().expect("a valid pipeline").spawn_with_pollers().expect("it starts")
}

#[track_caller]
pub(crate) fn join_stages<H>(running: Running<H>) {
    running.join().expect("no stage fails");
}

/// Ends a pipeline by dropping its last producers and pollers.
#[track_caller]
pub(crate) fn drop_and_join<H>(handles: impl Sized, running: Running<H>) {
    drop(handles);
    join_stages(running);
}

#[track_caller]
pub(crate) fn join_failed<H>(running: Running<H>) -> Failure {
    running.join().map(drop).expect_err("a stage fails")
}
