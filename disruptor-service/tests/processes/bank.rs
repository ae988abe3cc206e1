//! The service under test, and its model.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use disruptor_ipc::{Shareable, Text};
use disruptor_service::{BoxError, Builder, Context, FollowUp, Query, SessionEvent, State, disruptor};
use serde::{Deserialize, Serialize};

pub(crate) const ACCOUNTS: u64 = 8;

/// An amount that makes `book` panic.
pub(crate) const POISON: u64 = 666_666;

/// An amount that makes `notify` fail.
pub(crate) const UNSENDABLE: u64 = 777_777;

/// An amount at which `notify` waits while the directory has a file `stuck`.
pub(crate) const STICKY: u64 = 555_555;

/// An amount that makes `book` schedule the next two amounts. `notify` follows the second up with a third.
pub(crate) const CHAINED: u64 = 888_888;

#[derive(Default, Shareable)]
pub(crate) struct Deposit {
    raw: Text<32>,
    account: u64,
    amount: u64,
    balance: u64,
}

disruptor! {
    pub(crate) struct Bank;
    event: Deposit;
    input: raw: Text<32>;
    reply: balance: u64;
    ring: 64;
    clear: |deposit| deposit.amount = 0;
    parse(&raw, &mut account, &mut amount) = |raw, account, amount| {
        let (first, second) = raw.split_once(' ').ok_or("no space")?;
        (*account, *amount) = (first.parse()?, second.parse()?);
        Ok(())
    };
    book(&account, &amount, &mut balance, context) { state: Ledger, shard: &account };
    count(&amount) { state: Count } = |count, _| count.0 += 1;
    notify(&amount: u64, follow_up) { effect };
    < journal -> parse -> [book; 2] -> count -> notify >
}

/// Each deposit emits `booked AMOUNT`, and sets a timer that emits `settled AMOUNT`.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Ledger {
    balances: [u64; ACCOUNTS as usize],
}

impl Ledger {
    fn book(&mut self, account: &u64, amount: &u64, balance: &mut u64, context: &mut Context) {
        self.balances[*account as usize] += amount;
        assert!(*amount != POISON, "poison");
        *balance = self.balances[*account as usize];
        context.emit(&format!("booked {amount}"));
        if let Some((session, caller)) = context.session().zip(context.caller()) {
            context.send(session, &caller);
        }
        for next in (1..3).filter(|_| *amount == CHAINED) {
            context.schedule(next, UNIX_EPOCH, &deposit(next, CHAINED + next));
        }
        context.set_timer_after(*amount, Duration::from_millis(30));
    }
}

impl State for Ledger {
    /// The padding makes the state larger than a socket's buffer.
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        into.extend([b' '; 300_000]);
        Ok(serde_json::to_writer(into, self)?)
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        *self = serde_json::from_slice(&bytes[300_000..])?;
        Ok(())
    }

    fn on_timer(&mut self, amount: u64, context: &mut Context) {
        context.emit(&format!("settled {amount}"));
    }
}

#[derive(Clone, Default)]
pub(crate) struct Count(pub u64);

impl State for Count {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        into.extend(self.0.to_le_bytes());
        Ok(())
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        self.0 = u64::from_le_bytes(bytes.try_into()?);
        Ok(())
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Balance(pub u64);

impl Query for Balance {
    type State = Ledger;
    type Output = u64;

    fn run(&self, ledger: &Ledger) -> u64 {
        ledger.balances[self.0 as usize]
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Calls;

impl Query for Calls {
    type State = Count;
    type Output = u64;

    fn run(&self, count: &Count) -> u64 {
        count.0
    }
}

fn greet(_: &mut Count, _: SessionEvent, context: &mut Context) {
    context.send(context.session().unwrap(), "hello");
}

/// Returns the service with all handlers. The effect appends each amount to the file `notified`.
pub(crate) fn bank(directory: &Path) -> Builder<Bank<(), (), ()>> {
    let file = Arc::new(File::options().create(true).append(true).open(directory.join("notified")).unwrap());
    let stuck = directory.join("stuck");
    let notify = move |amount: &u64, follow_up: &mut FollowUp<Text<32>>| -> Result<(), BoxError> {
        if *amount == CHAINED + 2 {
            follow_up.call(&deposit(3, CHAINED + 3));
        }
        while *amount == STICKY && stuck.exists() {
            std::thread::sleep(Duration::from_millis(5));
        }
        if *amount == UNSENDABLE {
            return Err("no route".into());
        }
        Ok((&*file).write_all(format!("{amount}\n").as_bytes())?)
    };
    let bank = Bank { book: Ledger::default(), count: Count(0), notify };
    bank.service().answers::<Balance>().answers::<Calls>().on_session(greet).timeout(Duration::from_secs(120))
}

/// Returns the amounts that the effect has seen, in order.
pub(crate) fn notified(directory: &Path) -> Vec<u64> {
    let text = std::fs::read_to_string(directory.join("notified")).unwrap_or_default();
    text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')?.parse().ok()).collect()
}

pub(crate) fn deposit(account: u64, amount: u64) -> Text<32> {
    Text::new(&format!("{account} {amount}")).unwrap()
}

/// Returns the outputs that are in the stream.
pub(crate) fn outputs(service: &BankService) -> Vec<String> {
    let (mut consumer, mut outputs) =
        (service.outputs().unwrap().consumer(disruptor_service::Start::At(0)), Vec::new());
    while let Some(event) = consumer.try_next().unwrap() {
        outputs.push(String::from_utf8(event.payload().to_vec()).unwrap());
    }
    outputs
}
