//! Names that could clash with the words of the language or with the generated code.

use std::collections::BTreeMap;

use disruptor_service::{BoxError, State, disruptor};

use super::{calls, directory};

#[derive(Default)]
struct Words {
    input: u64,
    context: u64,
    r#type: u64,
    reply: u64,
}

#[derive(Clone, Default)]
struct Map<K, V>(BTreeMap<K, V>);

impl State for Map<u64, u64> {
    fn save(&self, _: &mut Vec<u8>) -> Result<(), BoxError> {
        Ok(())
    }

    fn load(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

const WORKERS: usize = 2;
const SLOTS: usize = 16;

#[test]
fn the_words_of_a_service_can_name_its_stages_and_fields() {
    /// The generated code must not use these items.
    #[expect(dead_code)]
    enum Shadows {
        Ok,
        Some,
    }
    #[expect(unused_imports)]
    use Shadows::{Ok, Some};

    disruptor! {
        struct Wordy;
        event: Words;
        input: input: u64;
        reply: reply: u64;
        ring: SLOTS;
        state(&input, &mut context) = |input, context| *context = input + 1;
        effect(&context, &mut r#type) = |context, kind| *kind = context + 1;
        reply(&r#type, &mut reply) { state: Map<u64, u64>, batch: 4 } = |map, kind, reply| {
            map.0.insert(*kind, 0);
            *reply = kind + 1;
        };
        < journal -> [state; WORKERS] -> effect -> reply >
    }
    let directory = directory();
    let service = Wordy { reply: Map::default() }.service().start(&directory).unwrap();
    assert_eq!(calls(&service, &[1, 2]), [4, 5]);
}

#[test]
fn the_words_of_a_service_can_name_the_stages_and_fields_of_other_pipelines() {
    let (journal, mut seen) = (|_: &Words, _: i64, _: bool| (), 0);
    let pipeline = disruptor! {
        event: Words;
        input: input, context;
        state(&context, &mut reply) = || |_: &u64, reply: &mut u64| *reply = 1;
        effect(&reply) = || |reply: &u64| assert_eq!(*reply, 1);
        context(&reply) = |reply: &u64| seen += reply;
        reply = journal;
        replicate = journal;
        < state -> (effect, context) -> reply -> journal -> replicate >
    };
    pipeline.run(|producer| producer.publish(|_| ())).unwrap().0.unwrap();
    assert_eq!(seen, 1);
}

#[derive(Default)]
struct Pair(u64, u64);

macro_rules! echo {
    ($name:ident, $event:ty, $kind:ty, $handler:expr) => {
        disruptor! {
            struct $name;
            event: $event;
            input: 0: $kind;
            reply: 1: $kind;
            echo(&0, &mut 1) = $handler;
            < journal -> echo >
        }
    };
}

echo!(Echo, Pair, u64, |input: &u64, reply: &mut u64| *reply = *input);

#[test]
fn another_macro_can_declare_a_service_of_a_tuple_struct() {
    let directory = directory();
    assert_eq!(calls(&Echo {}.service().start(&directory).unwrap(), &[8]), [8]);
}

disruptor! { struct Plain; event: u64; < count > }

#[test]
fn the_macro_of_services_also_declares_a_named_pipeline() {
    let mut seen = 0;
    let count = |_: &u64, _: i64, _: bool| seen += 1;
    Plain { count }.pipeline().run(|producer| producer.publish(|_| ())).unwrap().0.unwrap();
    assert_eq!(seen, 1);
}
