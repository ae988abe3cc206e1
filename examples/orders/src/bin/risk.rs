//! Runs `risk`.

use disruptor_ipc::{Elsewhere, Options, Processes};
use orders::{Order, Orders};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let risk = |order: &Order, _: i64, _: bool| assert!(order.price < 1_000);
    let options = Options::new("orders").wait(std::time::Duration::from_secs(10)); // for the gateway
    Orders { journal: Elsewhere, risk }.pipeline().attach(options)?.join()?;
    Ok(())
}
