//! A library for `LD_PRELOAD` that makes `fdatasync` wait while the file in `HUNG_DISK` exists.
#![crate_type = "cdylib"]

use std::ffi::c_int;
use std::time::Duration;

unsafe extern "C" {
    safe fn fsync(file: c_int) -> c_int;
}

// SAFETY: this replaces the C library's function of the same name and signature.
#[unsafe(no_mangle)]
extern "C" fn fdatasync(file: c_int) -> c_int {
    while std::env::var_os("HUNG_DISK").is_some_and(|flag| std::path::Path::new(&flag).exists()) {
        std::thread::sleep(Duration::from_millis(20));
    }
    fsync(file)
}
