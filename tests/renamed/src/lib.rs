//! `disruptor!` and `Shareable` from renamed dependencies, and `disruptor!` inside other macros.

/// Declares one stage that counts events and one that adds up a field, for crates that don't depend on
/// `disruptor-pipeline`.
#[macro_export]
macro_rules! summed {
    ($event:ty, $field:ident, ring: $ring:expr, $total:expr) => {
        $crate::__pipelines::disruptor! {
            event: $event = <$event>::default();
            ring: $ring;
            name: concat!("summed/", stringify!($field));
            count(sequence) = {
                let mut expected = 0;
                move |sequence| {
                    assert_eq!(sequence, expected);
                    expected += 1;
                }
            };
            sum(&$field) = |value| $total += *value;
            < count -> sum >
        }
    };
}

/// Declares a chain of stages that do nothing.
#[macro_export]
macro_rules! relay {
    ($first:ident $(, $stage:ident)*) => {
        $crate::__pipelines::disruptor! {
            event: u64;
            $first(&*) = |_| {};
            $($stage(&*) = |_| {};)*
            < $first $(-> $stage)* >
        }
    };
}

#[doc(hidden)]
pub use pipelines as __pipelines;

/// A tick of a price.
#[derive(Debug, Default, ipc::Shareable)]
pub struct Tick {
    /// The price.
    pub price: u64,
}

pipelines::disruptor! {
    /// A pipeline that a library can offer: users supply the handlers and can name its types.
    #[derive(Debug)]
    pub struct Ticks;
    event: Tick;
    smooth(&mut price: u64);
    < smooth -> show >
}

#[cfg(test)]
mod tests {
    #[derive(Default)]
    struct Trade {
        price: u64,
    }

    mod core {}
    mod std {}

    #[test]
    fn the_macro_works_from_a_renamed_dependency() {
        let work = |_: &u64, _: i64, _: bool| {};
        let pipeline = pipelines::disruptor! { < work > };
        pipeline.run(|producer| drop(producer.publish(|_| {}))).map(drop).expect("no stage fails");
    }

    #[test]
    fn a_declaration_accepts_fragments_of_other_macros() {
        let mut total = 0;
        let pipeline = crate::summed!(Trade, price, ring: 1 << 4, total);
        assert_eq!(pipeline.topology().name, "summed/price");
        pipeline
            .run(|producer| {
                for price in 0..100 {
                    producer.publish(|trade| trade.price = price).expect("open");
                }
            })
            .map(drop)
            .expect("no stage fails");
        assert_eq!(total, 4950);
    }

    #[test]
    fn a_library_can_export_a_named_pipeline() {
        use pipelines::Sequence;

        let mut shown = 0;
        let ticks = crate::Ticks {
            smooth: |price: &mut u64| *price /= 2,
            show: |tick: &crate::Tick, _: Sequence, _: bool| shown += tick.price,
        };
        let feed = |producer: &mut crate::TicksProducer| {
            (0..10).for_each(|price| drop(producer.publish(|tick| tick.price = 2 * price)));
        };
        ticks.pipeline().run(feed).map(drop).expect("no stage fails");
        assert_eq!(shown, 45);
    }

    #[test]
    fn stage_names_can_come_from_other_macros() {
        let pipeline = crate::relay!(one, two, three);
        assert_eq!(pipeline.topology().to_text().lines().nth(1), Some("  producer -> one -> two -> three"));
        pipeline.run(|producer| drop(producer.publish(|_| {}))).map(drop).expect("no stage fails");
    }
}
