//! Tasks that end with their owner.

/// A task that is aborted when this is dropped.
#[derive(Debug)]
pub(crate) struct Task<T = ()>(pub(crate) tokio::task::JoinHandle<T>);

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
