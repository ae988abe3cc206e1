//! Checks of the sources that clippy doesn't have.
#![forbid(unsafe_code)]

mod cycles;
mod imports;
mod orderings;
mod source;

use std::path::PathBuf;

/// Returns the project's folder.
fn root() -> PathBuf {
    // Cargo sets this variable at run time, so that a moved checkout reads its own files.
    let package = std::env::var_os("CARGO_MANIFEST_DIR")
        .map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from);
    package.join("../..").canonicalize().expect("the project's folder")
}
