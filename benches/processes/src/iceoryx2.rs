//! `iceoryx2`, with publish and subscribe.

use std::time::{Duration, Instant};

use iceoryx2::port::publisher::Publisher;
use iceoryx2::port::subscriber::Subscriber;
use iceoryx2::prelude::*;

use crate::SLOTS;
use crate::race::{Contender, ring};

#[derive(Clone, Copy, Debug, Default, ZeroCopySend)]
#[repr(C)]
struct Event([u64; 8]);

type Service = iceoryx2::service::port_factory::publish_subscribe::PortFactory<ipc::Service, Event, ()>;

fn service(name: &str) -> Service {
    set_log_level(LogLevel::Fatal);
    let node = NodeBuilder::new().create::<ipc::Service>().expect("a node");
    let name = ring(name).as_str().try_into().expect("a name");
    let service = node.service_builder(&name).publish_subscribe::<Event>();
    let service =
        service.enable_safe_overflow(false).subscriber_max_buffer_size(SLOTS).max_subscribers(3).max_nodes(8);
    loop {
        match service.clone().open_or_create() {
            Ok(service) => return service,
            Err(_) => std::thread::sleep(Duration::from_millis(5)),
        }
    }
}

fn publisher(service: &Service, readers: usize) -> Publisher<ipc::Service, Event, ()> {
    while service.dynamic_config().number_of_subscribers() < readers {
        std::thread::sleep(Duration::from_millis(5));
    }
    let publisher = service.publisher_builder();
    publisher.backpressure_strategy(BackpressureStrategy::RetryUntilDelivered).create().expect("a publisher")
}

fn subscriber(service: &Service) -> Subscriber<ipc::Service, Event, ()> {
    service.subscriber_builder().buffer_size(SLOTS).create().expect("a subscriber")
}

fn write(publisher: &Publisher<ipc::Service, Event, ()>, number: u64) {
    let sample = publisher.loan_uninit().expect("a sample");
    sample.write_payload(Event([number, 0, 0, 0, 0, 0, 0, !number])).send().expect("it is sent");
}

fn read(subscriber: &Subscriber<ipc::Service, Event, ()>, number: u64, yields: bool) {
    let mut polls = 0;
    loop {
        if let Some(event) = subscriber.receive().expect("it is open") {
            return assert!(event.0[0] == number && event.0[7] == !number, "event {number} is torn");
        }
        polls += 1;
        if yields && polls > 100 { std::thread::yield_now() } else { std::hint::spin_loop() }
    }
}

/// `iceoryx2` with a buffer of the same size as the other contenders' rings.
pub(crate) struct Iceoryx2;

impl Contender for Iceoryx2 {
    fn write(&self, readers: usize, events: u64, ready: &mut dyn FnMut()) {
        let service = service("events");
        let publisher = publisher(&service, readers);
        ready();
        (0..events).for_each(|number| write(&publisher, number));
        // Wait until the subscribers are done. If the publisher disconnected earlier, they would lose the
        // events that they haven't received yet.
        while service.dynamic_config().number_of_subscribers() > 0 {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn read(&self, _: usize, events: u64, ready: &mut dyn FnMut()) {
        let service = service("events");
        let subscriber = subscriber(&service);
        // Wait for the publisher. Until both sides are connected, it drops events that don't fit in its
        // buffer.
        while service.dynamic_config().number_of_publishers() == 0 {
            std::thread::sleep(Duration::from_millis(1));
        }
        // This call connects the subscriber to the publisher.
        subscriber.has_samples().expect("a connection");
        ready();
        (0..events).for_each(|number| read(&subscriber, number, true));
    }

    fn ping(&self, rounds: u64, ready: &mut dyn FnMut()) -> Vec<u64> {
        let (there, back) = (service("there"), service("back"));
        let subscriber = subscriber(&back);
        let publisher = publisher(&there, 1);
        ready();
        let round = |number| {
            let sent = Instant::now();
            write(&publisher, number);
            read(&subscriber, number, false);
            sent.elapsed().as_nanos() as u64
        };
        (0..rounds).map(round).collect()
    }

    fn pong(&self, rounds: u64, ready: &mut dyn FnMut()) {
        let (there, back) = (service("there"), service("back"));
        let subscriber = subscriber(&there);
        let publisher = publisher(&back, 1);
        ready();
        for number in 0..rounds {
            read(&subscriber, number, false);
            write(&publisher, number);
        }
    }
}
