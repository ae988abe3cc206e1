//! An auction.

fn main() {}
