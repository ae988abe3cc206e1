//! Blocking calls that work on any thread, including those of the application's tokio runtime.

use std::panic::resume_unwind;
use std::thread;

use tokio::runtime::Handle;

/// Calls a function that starts, blocks on or drops a tokio runtime. Tokio panics if that happens inside
/// another runtime. Inside a runtime, the function therefore runs on a separate thread while the caller
/// waits.
#[doc(hidden)]
pub fn outside_runtime<T: Send>(call: impl FnOnce() -> T + Send) -> T {
    if Handle::try_current().is_err() {
        return call();
    }
    thread::scope(|scope| scope.spawn(call).join()).unwrap_or_else(|panic| resume_unwind(panic))
}

/// Calls a blocking function on a thread of its own. The future needs no particular executor, and the call
/// completes even if the future is dropped.
#[doc(hidden)]
pub async fn unblock<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let thread = thread::spawn(move || {
        // Sending fails only if the future was dropped.
        let _ = sender.send(call());
    });
    let Ok(result) = receiver.await else {
        let panic = thread.join().expect_err("only a panic sends no result");
        resume_unwind(panic)
    };
    result
}
