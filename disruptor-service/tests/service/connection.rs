//! A client's connection without a socket.

use std::future::poll_fn;
use std::ops::Range;
use std::time::Instant;

use disruptor_service::__private::{Connection, Hello};
use disruptor_service::{Answer, CallError, Sequence};

use crate::bank::{Bank, BankService, Command, Reply};
use crate::support::runtime;

pub(crate) type Outcomes = Vec<(u64, Result<Answer<Reply>, CallError>)>;

pub(crate) struct Client(pub(crate) Connection<Bank<(), ()>>);

fn block_on<T>(future: impl Future<Output = T>) -> T {
    runtime().block_on(future)
}

impl Client {
    pub(crate) fn connect(bank: &BankService, id: u128, since: Option<Sequence>) -> Result<Self, CallError> {
        block_on(bank.connect(Hello { client: id, since, ..Hello::default() })).map(Self)
    }

    /// Sends the same command with each of these numbers.
    pub(crate) fn send(
        &mut self,
        numbers: Range<u64>,
        acknowledged: u64,
        command: &Command,
    ) -> Result<(), CallError> {
        let input = self.0.encode(command, None)?.to_vec();
        self.0.try_send(
            numbers.start,
            acknowledged,
            Instant::now(),
            std::iter::repeat_n(&input[..], numbers.count()),
        )
    }

    /// Waits for this many outcomes, or until the connection ends.
    pub(crate) fn receive(&mut self, count: usize) -> Outcomes {
        let mut outcomes = Vec::new();
        while outcomes.len() < count {
            let each = |context: &mut std::task::Context<'_>| {
                self.0.poll_replies(context, |number, it| outcomes.push((number, it)))
            };
            if block_on(poll_fn(each)).is_err() {
                break;
            }
        }
        outcomes
    }
}
