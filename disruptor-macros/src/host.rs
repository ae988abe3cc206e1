//! Tells which program runs the macro.

use std::env;

/// The programs of the toolchain that compile code.
const COMPILERS: [&str; 4] = ["rustc", "rustdoc", "clippy-driver", "miri"];

/// Returns true if the macro certainly runs in a compiler. Any other program may be an editor.
pub(crate) fn is_compiler() -> bool {
    let Ok(program) = env::current_exe() else { return false };
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    // Some distributions append the version.
    COMPILERS.iter().any(|compiler| name.starts_with(compiler))
}
