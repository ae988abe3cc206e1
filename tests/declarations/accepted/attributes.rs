//! Doc comments and conditions on settings, stages and chains.
#![deny(warnings)]

use disruptor_pipeline::disruptor;

disruptor! {
    /// Has a stage and a field less than it seems.
    struct Orders;
    event: u64;
    /// In every build.
    check(&*);
    #[cfg(not(test))]
    audit(&no_such_field);
    #[cfg(test)]
    < check >
    #[cfg(not(test))]
    < check -> audit >
}

// The second declaration in a module gets helper macros of its own.
disruptor! { struct Payments; event: u64; #[cfg(not(test))] ring: 3; < pay > }

#[test]
fn conditions_select_settings_stages_and_chains() {
    macro_rules! declared {
        ($(#[$attribute:meta])*) => {{
            let mut sum = 0;
            let pipeline = disruptor! {
                event: u64;
                #[cfg(test)]
                ring: 8;
                #[cfg(not(test))]
                ring: 16;
                /// Both conditions must hold.
                #[cfg(test)]
                #[cfg(not(test))]
                add(&*) = no_such_handler;
                $(#[$attribute])*
                add(&*) = |number| sum += number;
                /// The order.
                < add >
            };
            let ring = pipeline.run(|producer| {
                producer.publish(|number| *number = 5).expect("open");
                producer.monitor().plan().ring
            });
            (ring.expect("no stage fails").0, sum)
        }};
    }
    assert_eq!(declared!(#[doc = "Forwarded."] #[cfg(test)]), (8, 5));
    let orders = Orders { check: |_: &u64| {} }.pipeline().topology().to_text();
    assert!(orders.contains("check") && !orders.contains("audit"), "{orders}");
    let payments = Payments { pay: |_: &u64, _: i64, _: bool| {} }.pipeline().topology().to_text();
    assert!(payments.contains("pay"), "{payments}");
}
