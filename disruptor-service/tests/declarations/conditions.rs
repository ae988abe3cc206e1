//! `#[cfg]` in a service, in a module that forbids the lints that an expansion might allow.
#![forbid(unexpected_cfgs, unused_imports, dead_code)]

use disruptor_service::disruptor;

use super::{calls, directory};

disruptor! {
    #[cfg(not(test))]
    struct Doubler;
    input: raw: NoSuchType;
    reply: result: NoSuchType;
    double(&raw) -> result { state: NoSuchType };
    < journal -> double >
}

disruptor! {
    #[cfg(test)]
    struct Doubler;
    input: #[cfg(test)] raw: u64, #[cfg(not(test))] raw: NoSuchType;
    #[cfg(not(test))]
    reply: result: NoSuchType;
    #[cfg(test)]
    reply: result: u64;
    double(&raw, #[cfg(not(test))] context) -> result { #[cfg(not(test))] state: NoSuchType } = |raw| raw * 2;
    < journal -> double >
}

#[test]
fn conditions_select_a_service_and_its_parts() {
    let directory = directory();
    let service = Doubler {}.service().start(directory.path()).expect("it starts");
    assert_eq!(calls(&service, &[1, 21]), [2, 42]);
}

macro_rules! declare {
    ($name:ident, $handler:expr) => {
        disruptor! {
            pub(crate) struct $name;
            input: raw: u64;
            reply: result: u64;
            compute(&raw) -> result = $handler;
            < journal -> compute >
        }
    };
}

declare!(Tripler, |raw, #[cfg(not(test))] context| raw * 3);

#[test]
fn another_macro_can_give_the_visibility_and_a_handler_with_conditions() {
    let directory = directory();
    assert_eq!(calls(&Tripler {}.service().start(&directory).unwrap(), &[2]), [6]);
}
