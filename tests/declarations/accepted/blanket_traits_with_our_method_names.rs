//! A user's blanket trait may have methods with the same names as the runtime's methods. The generated code
//! must still call the runtime's methods.

use disruptor_pipeline::disruptor;

#[expect(dead_code, reason = "generated code must not call these methods")]
trait Takes: Sized {
    fn collect<H>(self, _: H) -> H {
        panic!("called by the expansion")
    }
    fn launch<B, F>(self, _: &mut B, _: F) {
        panic!("called by the expansion")
    }
    fn launch_with<B, F, T>(self, _: &mut B, _: F, _: T) {
        panic!("called by the expansion")
    }
    fn fuse<B, F, T>(self, _: &mut B, _: F, _: T) {
        panic!("called by the expansion")
    }
}

impl<T> Takes for T {}

#[test]
fn compiles_and_runs() {
    let mut sum = 0;
    let pipeline = disruptor! {
        event: u64;
        ring: 8;
        a(&*) = |_: &u64| {};
        b(&*) = |event: &u64| sum += event;
        c(&*) = |_: &u64| {};
        < a -> b + c >
    };
    pipeline.run(|producer| drop(producer.publish(|event| *event = 7))).expect("no stage fails");
    assert_eq!(sum, 7);
}
