use disruptor_pipeline::disruptor;

#[derive(Default)]
struct Trade {
    price: u64,
    fee: u64,
}

#[derive(Default)]
struct Book;

fn other_first_value(book: String) {
    let _ = disruptor! { event: Trade; book(&price) { state: Book } = |_, _| (); < book > };
}

fn no_first_value() {
    let _ = disruptor! { event: Trade; book(&price) { state: Book } = |_, _| (); < book > };
}

fn no_method(book: Book) {
    let _ = disruptor! { event: Trade; book(&price) { state: Book }; < book > };
}

fn other_result() {
    let _ = disruptor! { event: Trade; charge(&price) -> fee = |price| price.to_string(); < charge > };
}

fn state_is_not_clone(book: Book) {
    let _ = disruptor! { event: Trade; book(&fee) { state: Book, shard: &price } = |_, _| (); < [book; 2] > };
}

fn state_is_not_send(book: std::rc::Rc<u64>) {
    let _ = disruptor! { event: Trade; book(&fee) { state: std::rc::Rc<u64> } = |_, _| (); < book > };
}

fn main() {}
