//! Names the missing feature in the compiler's error if a method needs one.

/// No type implements this trait. When the `async` feature is off, the async methods are declared in `impl`
/// blocks that require this trait. The compiler's error then names the missing feature.
///
/// The bound is on the `impl` blocks instead of the methods, so that the compiler still finds a user's method
/// with the same name.
#[diagnostic::on_unimplemented(
    message = "this method needs the feature `async`",
    label = "needs the feature `async`",
    note = "enable it in Cargo.toml: `disruptor-pipeline = {{ version = \"…\", features = [\"async\"] }}`"
)]
pub trait FeatureAsync {}
