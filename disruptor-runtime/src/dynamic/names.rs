//! Keeps names and topologies for the life of the process, because failures and monitors return references to
//! them.

use disruptor_topology::Topology;

use crate::sync::PoisonError;
use crate::sync::process::Mutex;

static NAMES: Mutex<Vec<&'static str>> = Mutex::new(Vec::new());
static TOPOLOGIES: Mutex<Vec<&'static Topology>> = Mutex::new(Vec::new());

/// Returns the name with a static lifetime. Names are interned, so repeatedly adding a stage under the same
/// name needs no more memory.
pub(crate) fn intern(name: &str) -> &'static str {
    keep(&NAMES, |known| known == name, || Box::leak(name.into()))
}

/// Returns the interned topology for which `is_this` is true, or interns the one that `make` creates. A
/// topology is interned only when a caller asks for it, and is never stored twice.
pub(super) fn intern_topology(
    is_this: impl Fn(&Topology) -> bool,
    make: impl FnOnce() -> Topology,
) -> &'static Topology {
    keep(&TOPOLOGIES, is_this, || Box::leak(Box::new(make())))
}

fn keep<T: ?Sized>(
    kept: &Mutex<Vec<&'static T>>,
    is_this: impl Fn(&T) -> bool,
    make: impl FnOnce() -> &'static T,
) -> &'static T {
    let mut kept = kept.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(known) = kept.iter().find(|known| is_this(known)) {
        return known;
    }
    let value = make();
    kept.push(value);
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_kept_once() {
        let one = intern(&String::from("a stage of this test"));
        let again = intern(&String::from("a stage of this test"));
        assert!(std::ptr::eq(one, again));
        assert_eq!(intern("another stage of this test"), "another stage of this test");
    }
}
