//! Creates the ring, publishes, and runs `journal`.

use disruptor_ipc::{Elsewhere, Processes, Text};
use orders::{Order, Orders};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let journal = |order: &Order, _: i64, _: bool| println!("{} {}", order.symbol, order.price);
    let (mut producer, running) = Orders { journal, risk: Elsewhere }.pipeline().create("orders")?;
    // Waits until every stage has a process. On other systems, `create` has returned an error.
    #[cfg(target_os = "linux")]
    disruptor_ipc::Ring::open("orders")?.wait_ready(std::time::Duration::from_secs(10))?;
    let symbol = Text::new("EURUSD")?;
    for price in 0..1_000 {
        producer.publish(|order| *order = Order { price, symbol })?;
    }
    drop(producer); // ends the stream, in all processes
    running.join()?; // returns when all stages of all processes have handled everything
    Ok(())
}
