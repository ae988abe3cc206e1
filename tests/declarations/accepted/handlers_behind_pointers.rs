//! Handlers in a box, for example because a configuration chooses them, and borrowed handlers.
#![deny(warnings)]

use disruptor_pipeline::dynamic::{Builder, Stage};
use disruptor_pipeline::{All, Handler, HandlerMut, HandlerResult, Indirect, disruptor};

struct Sum(u64);

impl Handler<u64> for Sum {
    fn on_event(&mut self, event: &u64, _: i64, _: bool) -> HandlerResult {
        self.0 += event;
        Ok(())
    }
}

struct Add(u64);

impl HandlerMut<u64> for Add {
    fn on_event(&mut self, event: &mut u64, _: i64, _: bool) -> HandlerResult {
        *event += self.0;
        Ok(())
    }
}

type Reader<E> = Box<dyn Handler<E> + Send>;
type Writer<E> = Box<dyn HandlerMut<E> + Send>;
type Function = Box<dyn FnMut(&u64, i64, bool) + Send>;

disruptor! { struct Orders; event: u64; add(&mut *); < add -> sink > }

#[test]
fn stages_take_and_return_boxed_and_borrowed_handlers() {
    let (mut total, mut ten, mut calls) = (Sum(0), Add(10), 0);
    let hundred: Writer<u64> = Box::new(Add(100));
    let boxed: Reader<u64> = Box::new(Sum(0));
    let borrowed = &mut total;
    let mut count = |_: &u64, _: i64, _: bool| calls += 1;
    let counted = &mut count;
    let function: Function = Box::new(|event, _, _| assert_eq!(*event, 111));
    let pipeline = disruptor! {
        ten(&mut *) = &mut ten;
        hundred(&mut *);
        borrowed { start: |sum| sum.0 = 1000 };
        < ten -> hundred -> (boxed, borrowed) -> counted -> function >
    };
    let (published, handlers) = pipeline.run(|producer| producer.publish(|event| *event = 1)).unwrap();
    published.unwrap();
    let (_, _, _): (Reader<u64>, Writer<u64>, &mut Sum) =
        (handlers.boxed, handlers.hundred, handlers.borrowed);
    assert_eq!((total.0, calls), (1111, 1));
}

#[test]
fn generic_code_can_pass_boxed_handlers_as_indirect() {
    let add = || Indirect(Box::new(Add(1)) as Writer<u64>);
    let sink = || Indirect(Box::new(Sum(0)) as Reader<u64>);
    let (mut producer, running) =
        Orders { add: add(), sink: All((sink(), sink())) }.pipeline().spawn().unwrap();
    producer.publish(|event| *event = 1).unwrap();
    drop(producer);
    running.join().unwrap();

    let mut builder = Builder::single(8, u64::default);
    builder
        .handle_events_with([Stage::writing("add", add())])
        .then([Stage::new("sink", sink()), Stage::boxed("boxed", Box::new(Sum(0)))]);
    let (mut producer, running) = builder.build().unwrap().spawn().unwrap();
    producer.publish(|event| *event = 1).unwrap();
    drop(producer);
    assert!(running.join().unwrap().take::<Reader<u64>>("boxed").is_some());
}

struct Trade(u64);

/// Before stages accepted boxed handlers, users had to write an impl like this one. Such an impl must still
/// compile, and must still be the one that is called.
impl Handler<Trade> for Reader<Trade> {
    fn on_event(&mut self, event: &Trade, sequence: i64, end_of_batch: bool) -> HandlerResult {
        (**self).on_event(&Trade(event.0 * 2), sequence, end_of_batch)
    }
}

#[test]
fn a_users_own_handler_impl_for_a_box_is_called() {
    let (sender, receiver) = std::sync::mpsc::channel();
    let send: Reader<Trade> = Box::new(move |trade: &Trade, _: i64, _: bool| sender.send(trade.0).unwrap());
    let pipeline = disruptor! { event: Trade = Trade(0); < send > };
    drop(pipeline.run(|producer| producer.publish(|trade| trade.0 = 7).unwrap()).unwrap());
    assert_eq!(receiver.iter().collect::<Vec<_>>(), [14]);
}
