//! Makes the compiler's error name the missing Cargo feature when a feature-gated method is called.

/// No type implements this trait. When the `async` feature is off, the async methods are declared in `impl`
/// blocks that require this trait. If such a method is called, the compiler's error names the missing
/// feature.
///
/// The bound is on the `impl` blocks, not on the methods. That way, if a user's extension trait has a method
/// with the same name, the compiler still chooses the user's method.
#[diagnostic::on_unimplemented(
    message = "this method needs the feature `async`",
    label = "needs the feature `async`",
    note = "enable it in Cargo.toml: `disruptor-pipeline = {{ version = \"…\", features = [\"async\"] }}`"
)]
pub trait FeatureAsync {}
