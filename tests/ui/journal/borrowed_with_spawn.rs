//! `stage` borrows the journal, which `spawn` doesn't allow.
use disruptor_journal::Journal;
use disruptor_pipeline::disruptor;

fn start(mut journal: Journal) {
    let _ = disruptor! { event: u64; journal(&*, end_of_batch) = journal.stage(); < journal > }.spawn();
}

fn main() {}
