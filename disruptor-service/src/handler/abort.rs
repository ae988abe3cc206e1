//! Reports the sequence at which a panic occurred, in programs built with `panic = "abort"`. Such a program
//! can't catch the panic, so a hook prints the sequence before the process aborts. In other programs, this
//! module does nothing.

use std::cell::Cell;
use std::io::{self, Write};
use std::sync::Once;

use disruptor_journal::Sequence;

use crate::base::failure::FailureKind;

thread_local! {
    static SEQUENCE: Cell<Option<(Sequence, FailureKind)>> = const { Cell::new(None) };
}

/// Runs the user's code for an input, a timer or an effect. With `panic = "abort"`, it notes the sequence and
/// the kind meanwhile, so that the panic hook can print where the service stopped.
#[inline(always)]
pub(crate) fn with_sequence_noted<T>(sequence: Sequence, kind: FailureKind, call: impl FnOnce() -> T) -> T {
    if !cfg!(panic = "abort") {
        return call();
    }
    SEQUENCE.set(Some((sequence, kind)));
    let result = call();
    SEQUENCE.set(None);
    result
}

/// Makes a panic also print the sequence that [`with_sequence_noted`] has noted. Only the first call has an
/// effect.
pub(crate) fn install_hook() {
    static INSTALLED: Once = Once::new();
    if !cfg!(panic = "abort") {
        return;
    }
    INSTALLED.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            previous(panic);
            if let Some((sequence, kind)) = SEQUENCE.get() {
                let hint = match kind {
                    FailureKind::Input => {
                        format!("deploy a fix, or skip that input with `force_skip({sequence})`")
                    }
                    _ => "a timer or an effect panicked; deploy a fix, or skip it in a build that unwinds"
                        .to_owned(),
                };
                drop(writeln!(io::stderr(), "the service stopped at sequence {sequence}: {hint}"));
            }
        }));
    });
}
