//! Calls into the library, which is only built on Linux.

#[cfg(target_os = "linux")]
fn main() -> std::process::ExitCode {
    cluster::main()
}

#[cfg(not(target_os = "linux"))]
fn main() -> std::process::ExitCode {
    eprintln!("cluster: only Linux has the namespaces that this needs");
    std::process::ExitCode::FAILURE
}
