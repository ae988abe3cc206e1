use disruptor_pipeline::disruptor;

fn step(_: &u64, _: i64, _: bool) {}

disruptor! {
    #[cfg(false)]
    struct First;
    event: u64;
    < step >
    #[cfg(true)]
    struct Second;
}

fn main() {
    let _ = disruptor! {
        #[cfg(false)]
        audit = step;
        < step -> #[cfg(false)] audit >
    };
    let _ = disruptor! {
        audit = step;
        < (step, #[cfg(true)] audit) >
    };
    let _ = disruptor! {
        ring: #[cfg(false)] 8;
        < step >
    };
    let _ = disruptor! {
        step #[cfg(true)] { batch: 8 };
        < step >
    };
    let _ = disruptor! {
        #![cfg(true)]
        < step >
    };
}
