//! A service that uses everything that a snapshot holds: shards, timers, ids, stored replies and a version.
//!
//! It stands for a user's program. Releases have written their data in `ci/released` with this source, so
//! it must compile and give the same results without being changed.

use std::collections::BTreeMap;
use std::time::Duration;

use disruptor_server::{Served, Server};
use disruptor_service::{BoxError, Context, State, disruptor, stored_as_json};
use serde::{Deserialize, Serialize};

disruptor! {
    struct Warehouse;
    event: Request;
    input: order: Order;
    reply: receipt: Receipt;
    label(&order, &mut item) = |order: &Order, item: &mut String| item.clone_from(&order.item);
    reserve(&order, &mut receipt, context) { state: Shelves, shard: &item };
    ship(&order) { effect } = |order: &Order| println!("{} of {}", order.quantity, order.item);
    < journal -> replicate -> label -> [reserve; 3] -> ship >
}

#[derive(Default)]
struct Request {
    order: Order,
    item: String,
    receipt: Receipt,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Order {
    item: String,
    quantity: u64,
    /// The reservation expires after this time.
    seconds: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Receipt {
    id: u64,
    /// The quantity of all reservations of the item. It is wrong if the item has moved to another worker.
    reserved: u64,
    version: u32,
}

#[derive(Clone, Serialize, Deserialize)]
struct Reservation {
    item: String,
    quantity: u64,
    lot: u64,
    time_nanos: u64,
}

#[derive(Serialize, Deserialize)]
enum Output {
    Reserved { id: u64 },
    Expired { id: u64 },
}

/// The reservations of one worker, by id.
#[derive(Clone, Default)]
struct Shelves(BTreeMap<u64, Reservation>);

stored_as_json!(Order, Receipt, Output);

impl Shelves {
    fn reserve(
        &mut self,
        order: &Order,
        receipt: &mut Receipt,
        context: &mut Context,
    ) -> Result<(), BoxError> {
        let Order { item, quantity, seconds } = order.clone();
        if quantity == 0 {
            return Err("an operator has to skip an empty order".into());
        }
        let id = context.next_id();
        context.set_timer_after(id, Duration::from_secs(seconds));
        context.emit_with_key(&item, &Output::Reserved { id });
        self.0.insert(
            id,
            Reservation { item, quantity, lot: context.random(), time_nanos: context.time_nanos() },
        );
        let reserved = self.0.values().filter(|it| it.item == order.item).map(|it| it.quantity).sum();
        *receipt = Receipt { id, reserved, version: context.version() };
        Ok(())
    }
}

impl State for Shelves {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        Ok(serde_json::to_writer(into, &self.0)?)
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        self.0 = serde_json::from_slice(bytes)?;
        Ok(())
    }

    fn on_timer(&mut self, id: u64, context: &mut Context) {
        self.0.remove(&id);
        context.emit(&Output::Expired { id });
    }
}

fn main() -> std::process::ExitCode {
    // Only requests take snapshots, so the status names the snapshot that recovery has loaded.
    let century = Duration::from_secs(100 * 365 * 86_400);
    let service = Warehouse { reserve: Shelves::default() }.service().version(2).snapshot_interval(century);
    let served =
        Served::new(service).query_workers(|shelves: &Shelves, (): &()| shelves.0.clone(), |all| all);
    Server::builder().service("warehouse", served).main()
}
