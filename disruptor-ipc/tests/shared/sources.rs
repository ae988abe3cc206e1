//! Several producer processes feed one pipeline, each through its own ring. One producer is repeatedly killed
//! and restarted.

use std::sync::mpsc;
use std::thread;

use crate::common::{LIMIT, Other, folder, options, played};
use disruptor_ipc::{Options, Processes, Shareable};
use disruptor_pipeline::{Poller, disruptor};
use testkit::within;

#[derive(Clone, Copy, Default, Shareable)]
struct Order {
    source: usize,
    number: i64,
}

disruptor! { struct Source; event: Order; ring: 16; read(&*) { poll: release }; < read > }

const SOURCES: usize = 3;

/// Publishes until it reads a line of input, and then prints the total number of events in its ring.
#[test]
fn part() {
    let Some(name) = played() else { return };
    let source = name.parse().expect("a number");
    let (mut producer, _running) = Source {}.pipeline().create(options(&name)).expect("it is free");
    let hears = thread::spawn(|| std::io::stdin().lines().next());
    println!("ready");
    while !hears.is_finished() {
        let number = producer.published();
        producer.publish(|order| *order = Order { source, number }).expect("it is open");
    }
    println!("{}", producer.published());
}

#[test]
fn order_of_each_producer_is_kept_while_one_is_killed_and_restarted() {
    within("several producers", || {
        let folder = folder();
        let start = |source: usize| Other::ready(&source.to_string(), folder.path());
        let mut sources: Vec<_> = (0..SOURCES).map(start).collect();
        let attach = |source: usize| {
            let options = Options::new(source.to_string()).folder(folder.path());
            Source {}.pipeline().attach_with_pollers(options).expect("it attaches").1.read
        };
        let mut pollers: Vec<_> = (0..SOURCES).map(attach).collect();
        let (passes, passed) = mpsc::channel();
        let merges = thread::spawn(move || {
            let mut next = [0; SOURCES];
            let book = |order: &Order| {
                assert_eq!(order.number, next[order.source], "from source {}", order.source);
                next[order.source] += 1;
                if order.source == 0 && order.number % 40 == 39 {
                    passes.send(()).expect("the test listens");
                }
            };
            let merged = disruptor! { event: Order; book(&*); < book > }.run(|merged| {
                let mut forward = |order: &Order, _, _| merged.publish(|slot| *slot = *order).map(drop);
                while Poller::poll_all_within(&mut pollers, LIMIT, &mut forward).is_ok() {}
            });
            merged.map(drop).expect("no event is out of order");
            next
        });
        for _ in 0..10 {
            passed.try_iter().for_each(drop);
            passed.recv().expect("events flow");
            sources[0].kill();
            sources[0] = start(0);
        }
        sources.iter_mut().for_each(|source| source.say("end"));
        let published: Vec<i64> =
            sources.iter_mut().map(|source| source.line().parse().expect("a count")).collect();
        assert_eq!(merges.join().expect("no panic"), published[..]);
    });
}
