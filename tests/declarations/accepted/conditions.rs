//! Conditions on whole named pipelines, and on the parts of a stage.
#![deny(warnings)]

use disruptor_pipeline::disruptor;

#[derive(Default)]
struct Reading {
    raw: u64,
    scaled: u64,
}

disruptor! { #[cfg(test)] struct Sensors; event: u64; < sample > }
disruptor! { #[cfg(not(test))] struct Sensors; event: NoSuchType; < sample -> store > }

// Every condition must hold, however it is written.
disruptor! { #[cfg(test)] #[cfg(not(test))] struct Sensors; event: NoSuchType; < sample > }
disruptor! { #[cfg_attr(test, derive(Debug), cfg_attr(test, cfg(false)))] struct Sensors; < a -> a > }

macro_rules! forwarded {
    ($(#[$attribute:meta])* $visibility:vis $name:ident if $condition:meta) => {
        disruptor! { $(#[$attribute])* #[cfg($condition)] $visibility struct $name; event: u64; < sample > }
    };
}

forwarded!(#[cfg(not(test))] pub Sensors if test);
forwarded!(Sensors if not(test));

disruptor! {
    #[cfg(not(test))]
    struct Alarms;
    #[cfg(test)]
    #[cfg_attr(not(test), cfg(false))]
    #[cfg_attr(test, derive(Clone))]
    struct Alarms;
    event: u64;
    sound = |_, _, _| ();
    < sound >
}

#[test]
fn a_condition_on_the_struct_selects_a_whole_pipeline() {
    assert_eq!(Sensors::TOPOLOGY.stages.len(), 1);
    let _ = Sensors { sample: |_: &u64, _: i64, _: bool| {} }.pipeline();
    let _ = Alarms {}.clone().pipeline();
}

#[test]
fn conditions_select_fields_arguments_parameters_and_options() {
    let mut seen = vec![];
    let pipeline = disruptor! {
        event: Reading;
        ring: #[cfg(test)] 8;
        input: #[cfg(not(test))] no_such_field, raw;
        scale(
            /// What the sensor sent.
            &raw,
            #[cfg(not(test))] &no_such_field,
            #[cfg(test)] &mut scaled,
        ) = |raw, #[cfg(not(test))] other, #[cfg(test)] scaled| *scaled = raw * 10;
        show(&scaled) {
            #[cfg(test)] name: "tested",
            #[cfg_attr(test, cfg(false))] name: NO_SUCH_NAME,
        } = |scaled| seen.push((*scaled, std::thread::current().name().map(str::to_owned)));
        < scale -> show >
    };
    pipeline.run(|producer| producer.publish(|reading| reading.raw = 4).expect("open")).expect("no failure");
    assert_eq!(seen, [(40, Some("tested".to_owned()))]);
}
