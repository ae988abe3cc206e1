//! Errors that always stop the pipeline.

use std::error::Error;

use crate::failure::BoxError;

/// Wraps an error so that it stops the pipeline, regardless of the stage's `on_error` policy.
///
/// Use it in handlers whose errors must not be skipped. A journal whose disk has failed, for example, must
/// not pass on events that it hasn't stored. [`Failure::cause`](crate::Failure::cause) returns the inner
/// error.
///
/// An error is also fatal if a `Fatal` is anywhere among its [sources](Error::source).
///
/// ```
/// use disruptor_runtime::Fatal;
///
/// let handle =
///     |value: &u64, _: i64, _: bool| if *value == 3 { Err(Fatal::new("the disk is gone")) } else { Ok(()) };
/// # assert_eq!(handle(&3, 0, true).expect_err("three").to_string(), "the disk is gone");
/// ```
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct Fatal(BoxError);

impl Fatal {
    /// Makes an error fatal.
    #[must_use]
    pub fn new(error: impl Into<BoxError>) -> Self {
        Self(error.into())
    }

    /// Returns the inner error.
    #[must_use]
    pub fn into_inner(self) -> BoxError {
        self.0
    }
}

/// True if the error or any of its sources is fatal.
pub(crate) fn is_fatal(error: &BoxError) -> bool {
    let mut next: Option<&(dyn Error + 'static)> = Some(error.as_ref());
    while let Some(error) = next {
        if error.is::<Fatal>() {
            return true;
        }
        next = error.source();
    }
    false
}

/// Removes the [`Fatal`] wrapper from an error, if it has one.
pub(crate) fn unwrap_fatal(error: BoxError) -> BoxError {
    error.downcast::<Fatal>().map_or_else(|error| error, |fatal| fatal.0)
}

#[cfg(test)]
mod tests {
    use std::fmt;

    use super::*;

    #[derive(Debug)]
    struct Around(Fatal);

    impl fmt::Display for Around {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("around")
        }
    }

    impl Error for Around {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            Some(&self.0)
        }
    }

    #[test]
    fn fatal_error_is_found_among_the_sources() {
        assert!(is_fatal(&Fatal::new("gone").into()));
        assert!(is_fatal(&Around(Fatal::new("gone")).into()));
        assert!(!is_fatal(&BoxError::from("gone")));
    }

    #[test]
    fn unwrap_fatal_returns_the_inner_error() {
        let error = unwrap_fatal(Fatal::new(std::io::Error::other("gone")).into());
        assert!(error.is::<std::io::Error>());
        assert!(unwrap_fatal(Around(Fatal::new("gone")).into()).is::<Around>());
    }
}
