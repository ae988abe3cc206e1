//! The macro finds handlers by the names of their stages, and generated names don't collide with the user's.

use disruptor_pipeline::disruptor;

#[derive(Default)]
struct Trade {
    raw: u64,
    order: u64,
}

fn unmarshal(raw: &u64, order: &mut u64) {
    *order = raw * 2;
}

#[test]
fn an_argument_list_without_a_handler_uses_the_function_named_like_the_stage() {
    let mut sum = 0;
    let pipeline = disruptor! {
        event: Trade;
        unmarshal(&raw, &mut order);
        business(&order) = |order| sum += order;
        < unmarshal -> business >
    };
    pipeline
        .run(|producer| producer.publish(|trade| trade.raw = 21).map(drop))
        .expect("it starts")
        .0
        .expect("open");
    assert_eq!(sum, 42);
}

#[test]
fn a_closure_can_use_a_variable_named_like_its_stage() {
    let mut business = Vec::new();
    let events = 3;
    let (handler, event, sequence) = (1, 2, 4);
    let pipeline = disruptor! {
        event: Trade;
        business(&raw) = |raw| business.push((*raw, events, handler, event, sequence));
        < business >
    };
    pipeline
        .run(|producer| producer.publish(|trade| trade.raw = 9).map(drop))
        .expect("it starts")
        .0
        .expect("open");
    assert_eq!(business, [(9, 3, 1, 2, 4)]);
}

#[test]
fn constants_keep_their_meaning_when_generated_items_have_their_names() {
    const NAME: &str = "mine";
    const STAGES: usize = 2;
    const M: usize = 3;
    const W: usize = 8;
    let pipeline = disruptor! {
        event: Trade;
        name: NAME;
        ring: W * STAGES;
        a(&raw) = |_| ();
        b(&raw) = |_| ();
        < [a; STAGES] -> [b; M] >
    };
    let topology = pipeline.topology();
    assert_eq!((topology.name, topology.ring), ("mine", 16));
    assert_eq!((topology.stages[0].workers, topology.stages[1].workers), (2, 3));
}

#[test]
fn types_keep_their_meaning_when_generated_parameters_have_their_names() {
    macro_rules! with_types {
        ($($kind:ident)*) => {$({
            #[derive(Clone, Default)]
            struct $kind(u64);
            #[derive(Default)]
            struct Event {
                given: $kind,
                result: $kind,
            }
            disruptor! {
                struct Named;
                event: Event;
                copy(&given: $kind) -> result: $kind;
                sum(&result: $kind) { state: $kind } = |sum, result| sum.0 += result.0;
                < copy -> sum >
            }
            let pipeline = Named { copy: $kind::clone, sum: $kind(1) }.pipeline();
            let (_, stages) = pipeline.run(|producer| producer.publish(|it| it.given.0 = 2)).unwrap();
            assert_eq!(stages.sum.0, 3);
        })*};
    }
    with_types!(E H R M W S K P);
}

#[test]
fn self_means_the_surrounding_type() {
    #[derive(Default)]
    struct Desk {
        limit: u64,
        total: u64,
    }
    impl Desk {
        const RING: usize = 4;
        const FEE: u64 = 5;
        fn charge(&mut self, other: &Self) {
            self.total += other.limit + Self::FEE;
        }
        fn run(&self) -> u64 {
            let sum = Self::default();
            let pipeline = disruptor! {
                event: Self = Self { limit: self.limit, total: 0 };
                ring: Self::RING;
                sum(&*) { state: Self, batch: Self::RING } = Self::charge;
                fee(&limit) -> total = |limit| limit + Self::FEE;
                < fee -> sum >
            };
            pipeline.run(|producer| producer.publish(|_| ())).unwrap().1.sum.total
        }
    }
    assert_eq!(Desk { limit: 1, total: 0 }.run(), 6);
}

#[test]
fn fragments_stay_whole_in_settings_and_chains() {
    macro_rules! declare {
        ($two:expr, $kind:ty) => {
            disruptor! { event: u64; ring: $two * 4; work = |_| drop(<$kind>::new()); < [work; $two * 2] > }
        };
    }
    let topology = declare!(1 + 1, Vec<u8>).topology();
    assert_eq!((topology.ring, topology.stages[0].workers), (8, 4));
}
