//! Closures that return errors with `?` and end with `Ok(())`.
#![deny(warnings)]

use std::num::ParseIntError;

use disruptor_pipeline::{Cause, Release, RunError, disruptor};

#[derive(Default)]
struct Trade {
    line: &'static str,
    price: u64,
}

#[test]
fn the_error_type_of_a_closure_is_inferred() {
    let pipeline = disruptor! {
        event: Trade;
        parse(&line, &mut price) = |line, price| {
            *price = line.parse()?;
            Ok(())
        };
        check(&*) = |trade| {
            if trade.price == 0 {
                Err("no price")?;
            }
            Ok(Release::Now)
        };
        show = |trade, _, _| { print!("{}", u8::try_from(trade.price)?); Ok(()) };
        < parse -> check -> show >
    };
    let ran = pipeline.run(|producer| {
        producer.publish(|trade| trade.line = "7").unwrap();
        producer.publish(|trade| trade.line = "seven").unwrap();
    });
    let Err(RunError::Failed(failure)) = ran else { panic!("`seven` is no number") };
    let Cause::Error(error) = failure.cause() else { panic!("{failure}") };
    assert!(error.is::<ParseIntError>(), "{failure}");
}

/// A user-defined error type.
#[derive(Debug)]
struct Refused;

impl std::fmt::Display for Refused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("refused")
    }
}

impl std::error::Error for Refused {}

macro_rules! refuse {
    () => {
        return Err(Refused)
    };
}

#[test]
fn the_error_type_of_a_closure_can_be_given() {
    let _ = disruptor! {
        event: u64;
        by_return(&*) = |event| {
            if *event == 0 {
                return Err(Refused);
            }
            Ok(())
        };
        by_macro(&*) = |event| {
            if *event == 0 {
                refuse!();
            }
            Ok(())
        };
        by_type(&*) = |_| -> Result<(), Refused> { Ok(()) };
        < by_return -> by_macro -> by_type >
    };
}

#[test]
fn a_users_own_ok_function_determines_the_error_type() {
    /// Works like `anyhow::Ok`.
    #[expect(non_snake_case)]
    fn Ok<T>(value: T) -> Result<T, Refused> {
        Result::Ok(value)
    }
    let _ = disruptor! {
        event: u64;
        expression(&*) = |_| Ok(());
        block(&*) = |_| { Ok(()) };
        < expression -> block >
    };
}
