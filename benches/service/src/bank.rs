//! The event, the handlers and the state that both sides use.

use std::collections::HashMap;
use std::sync::Arc;

use disruptor_service::{BoxError, State};

/// The number of accounts in the throughput measurements. It is small enough for the accounts to fit in the
/// CPU's cache, which makes the handlers cheap and the runtime's overhead visible.
pub(crate) const ACCOUNTS: usize = 1_000;

const PAGE_ACCOUNTS: usize = 1_024;

/// Two 32-bit account numbers and a 64-bit amount.
pub(crate) type Raw = [u8; 16];

#[derive(Default)]
pub(crate) struct Request {
    pub(crate) raw: Raw,
    pub(crate) transfer: Transfer,
    pub(crate) balance: i64,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Transfer {
    from: usize,
    to: usize,
    amount: i64,
}

/// Returns the input of the call with this number.
pub(crate) fn input(number: usize, accounts: usize) -> Raw {
    let random = (number as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let account = |bits: u64| u128::from(((bits & 0xFFFF_FFFF) * accounts as u64) >> 32);
    (account(random >> 32) | account(random >> 8) << 32 | u128::from(random % 100) << 64).to_le_bytes()
}

pub(crate) fn parse(raw: &Raw, transfer: &mut Transfer) {
    let bits = u128::from_le_bytes(*raw);
    *transfer = Transfer {
        from: bits as u32 as usize,
        to: (bits >> 32) as u32 as usize,
        amount: (bits >> 64) as i64,
    };
}

/// Adds a result to a checksum that depends on the order of the results.
pub(crate) fn add(checksum: u64, value: i64) -> u64 {
    checksum.rotate_left(1).wrapping_add_signed(value)
}

/// The balances, by account number.
#[derive(Clone)]
pub(crate) enum Accounts {
    Flat(Vec<i64>),
    Map(HashMap<usize, i64>),
    /// Slow to clone: each key is an allocation.
    Names(HashMap<String, i64>),
    /// Cheap to clone: a page is copied only when it is first changed after a clone.
    Pages(Vec<Arc<[i64; PAGE_ACCOUNTS]>>),
}

impl Accounts {
    pub(crate) fn few() -> Self {
        Self::Flat(vec![100; ACCOUNTS])
    }

    /// Returns the same kind of collection with these balances.
    pub(crate) fn with(&self, balances: impl Iterator<Item = i64>) -> Self {
        match self {
            Self::Flat(_) => Self::Flat(balances.collect()),
            Self::Map(_) => Self::Map(balances.enumerate().collect()),
            Self::Names(_) => {
                Self::Names(balances.enumerate().map(|(account, it)| (account.to_string(), it)).collect())
            }
            Self::Pages(_) => {
                let (mut balances, mut pages) = (balances.peekable(), Vec::new());
                while balances.peek().is_some() {
                    pages.push(Arc::new(std::array::from_fn(|_| balances.next().unwrap_or(0))));
                }
                Self::Pages(pages)
            }
        }
    }

    fn balance(&mut self, account: usize) -> &mut i64 {
        match self {
            Self::Flat(all) => &mut all[account],
            Self::Map(all) => all.entry(account).or_default(),
            Self::Names(all) => all.entry(account.to_string()).or_default(),
            Self::Pages(pages) => {
                &mut Arc::make_mut(&mut pages[account / PAGE_ACCOUNTS])[account % PAGE_ACCOUNTS]
            }
        }
    }

    /// Replies with the payer's new balance, or with -1 if the balance is too low.
    pub(crate) fn transfer(&mut self, transfer: &Transfer, reply: &mut i64) {
        let from = self.balance(transfer.from);
        *reply = (*from - transfer.amount).max(-1);
        if *reply >= 0 {
            *from = *reply;
            *self.balance(transfer.to) += transfer.amount;
        }
    }

    /// Visits the balances in the order of the accounts.
    fn for_each(&self, visit: impl FnMut(i64)) {
        match self {
            Self::Flat(all) => all.iter().copied().for_each(visit),
            Self::Map(all) => {
                in_order(all.iter().map(|(account, balance)| (*account, *balance))).for_each(visit)
            }
            Self::Names(all) => {
                let number = |name: &String| name.parse().expect("a name is a number");
                in_order(all.iter().map(|(name, balance)| (number(name), *balance))).for_each(visit);
            }
            Self::Pages(pages) => pages.iter().flat_map(|page| page.iter().copied()).for_each(visit),
        }
    }

    pub(crate) fn checksum(&self) -> u64 {
        let mut checksum = 0;
        self.for_each(|balance| checksum = add(checksum, balance));
        checksum
    }
}

fn in_order(balances: impl ExactSizeIterator<Item = (usize, i64)>) -> impl Iterator<Item = i64> {
    let mut ordered = vec![0; balances.len()];
    balances.for_each(|(account, balance)| ordered[account] = balance);
    ordered.into_iter()
}

impl State for Accounts {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        self.for_each(|balance| into.extend(balance.to_le_bytes()));
        Ok(())
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        *self = self.with(bytes.as_chunks().0.iter().map(|bytes| i64::from_le_bytes(*bytes)));
        Ok(())
    }
}
