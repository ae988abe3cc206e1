//! Set-up that the tests of several modules share.

use std::fmt::Debug;
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};

use disruptor_engine::replica::{Batch, Replica, Source};
use disruptor_engine::{AgentOptions, Consumer, Context, Message, Options, Receipt, Sequence, Start, Stream};
use testkit::LONG;

pub(crate) use crate::scratch::{Scratch, new_directory as scratch};

/// Opens a stream in a new directory.
#[track_caller]
pub(crate) fn fresh(options: Options) -> (Scratch, Stream) {
    let scratch = scratch();
    let stream = options.opened(&scratch);
    (scratch, stream)
}

/// Options with segments that a few events fill.
pub(crate) fn tiny_segments() -> Options {
    Options::new().segment_size(16 << 10).max_event(4 << 10)
}

/// Publishes a message, and waits for its commit.
#[track_caller]
pub(crate) fn commit<'a>(stream: &Stream, message: impl Into<Message<'a>>) -> Sequence {
    stream.publisher().publish(message).committed()
}

/// An agent that sends each message to the returned receiver.
pub(crate) fn reporter(name: &str) -> (AgentOptions<u64>, Receiver<u64>) {
    let (sender, receiver) = channel();
    let send = move |number: &u64, _: &mut Context<'_, u64>| Ok(sender.send(*number)?);
    (AgentOptions::stateless(name, send), receiver)
}

pub(crate) fn receive(receiver: &Receiver<u64>, count: usize) -> Vec<u64> {
    (0..count).map(|_| receiver.recv_timeout(LONG).expect("it comes")).collect()
}

pub(crate) fn small() -> Options {
    Options::new().segment_size(64 << 10).max_event(8 << 10).ring(64).window(16 << 10)
}

/// Returns the payloads of the next `count` events.
pub(crate) fn take(consumer: &mut Consumer, count: usize) -> Vec<String> {
    let next = |_| {
        let event = consumer.next_within(LONG).expect("readable").expect("it comes");
        String::from_utf8(event.payload().to_vec()).expect("text")
    };
    (0..count).map(next).collect()
}

pub(crate) fn numbers(range: Range<Sequence>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

/// Publishes each number of `range` as text, and waits for the last commit.
pub(crate) fn publish(stream: &Stream, range: Range<Sequence>) {
    let mut publisher = stream.publisher();
    let receipts = numbers(range).into_iter().map(|text| publisher.publish(&*text).expect("published"));
    receipts.last().expect("there are some").wait().expect("committed");
}

/// The sequence of the oldest retained event.
#[track_caller]
pub(crate) fn oldest(stream: &Stream) -> Sequence {
    stream.first_sequence().expect("readable")
}

#[track_caller]
pub(crate) fn join(stream: &Stream, name: &str) -> Consumer {
    stream.named(name, Start::First).expect("joined")
}

/// Returns the two ends of a replication from `leader` to `standby`.
pub(crate) fn link(leader: &Stream, standby: &Stream) -> (Source, Replica) {
    (Source::new(leader, "replicate").expect("a source"), Replica::new(standby).expect("a replica"))
}

/// Appends all events that `source` hasn't read yet to `replica`, without waiting for their sync.
pub(crate) fn forward(source: &mut Source, replica: &mut Replica) {
    let mut batch = Batch::default();
    source.read(&mut batch, usize::MAX).expect("read");
    replica.append(&batch).expect("appended");
}

pub(crate) trait Opening {
    /// Opens a stream, or fails the test.
    fn opened(self, directory: impl AsRef<Path>) -> Stream;
}

impl Opening for Options {
    #[track_caller]
    fn opened(self, directory: impl AsRef<Path>) -> Stream {
        self.open(directory.as_ref()).expect("opened")
    }
}

pub(crate) trait Committing {
    /// Waits for the commit of a publication, which must succeed.
    fn committed(self) -> Sequence;
}

impl<E: Debug> Committing for Result<Receipt, E> {
    #[track_caller]
    fn committed(self) -> Sequence {
        self.expect("published").wait().expect("committed")
    }
}
