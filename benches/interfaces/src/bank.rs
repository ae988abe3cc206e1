//! The service of all rows.

use std::time::Duration;

use disruptor_service::{Builder, Context, disruptor, state_as_binary, stored_as_binary};
use serde::{Deserialize, Serialize};

pub(crate) const ACCOUNTS: usize = 1_000;

/// For how long a deposit that is scheduled waits.
pub(crate) const DELAY: Duration = Duration::from_millis(300);

disruptor! {
    pub(crate) struct Bank;
    input: deposit: Deposit;
    reply: balance: u64;
    book(&deposit, context) -> balance { state: Balances } = Balances::book;
    < journal -> replicate -> book >
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Deposit {
    pub(crate) account: usize,
    pub(crate) amount: u64,
    /// If this isn't 0, the call only schedules so many deposits.
    #[serde(default)]
    pub(crate) later: usize,
}

impl Deposit {
    pub(crate) fn number(number: usize) -> Self {
        Self { account: number % ACCOUNTS, amount: 1, later: 0 }
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Balances(pub(crate) Vec<u64>);

stored_as_binary!(Deposit);
state_as_binary!(Balances);

impl Balances {
    fn book(&mut self, deposit: &Deposit, context: &mut Context) -> u64 {
        for number in 0..deposit.later {
            context.schedule(number as u64, context.time() + DELAY, &Deposit::number(number));
        }
        self.0[deposit.account] += deposit.amount;
        self.0[deposit.account]
    }

    pub(crate) fn total(&self) -> usize {
        self.0.iter().sum::<u64>() as usize
    }
}

pub(crate) fn builder() -> Builder<Bank<()>> {
    Bank { book: Balances(vec![0; ACCOUNTS]) }.service()
}
