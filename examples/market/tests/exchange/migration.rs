//! Starts the exchange on the data of release 0.1.

use std::path::Path;

use disruptor_engine::{Message, Stream};
use market::exchange::Exchange;
use market::feed;
use market::message::{Command, Order, Side, Trade};
use market::migration::Released;
use testkit::{until, within};

use crate::common::{market, stored, summary};

/// The summary that the program of commit 63fbeac prints for `--orders 800`, without its first and last line.
const AFTER_800_ORDERS: &str = "\
ACME         156       19838    99.99    0.000521              37
BOLT         153       20373   204.22    0.000232              57
CORE         125       15172   304.47    0.000190              42
DUNE         178       23805   400.64    0.000186              50
";

/// The program of commit 63fbeac wrote this directory. It first ran `--orders 400`. With `--serve`, it then
/// got an order to buy 2 SLOW, and a large order to sell 4 times 5 SLOW. It was killed after the second part,
/// before its storage agent had written the trade.
#[test]
fn the_data_of_the_released_exchange_continues() {
    within("a migration", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let archive = flate2::read::GzDecoder::new(&include_bytes!("../data/63fbeac.tar.gz")[..]);
        tar::Archive::new(archive).unpack(scratch.path()).expect("unpacked");
        let mut exchange = Exchange::start(scratch.path()).expect("migrated");
        let slow = |exchange: &Exchange| {
            let matching = exchange.matching().expect("a query");
            let orders = matching.books.orders().filter(|order| order.symbol.as_str() == "SLOW");
            (orders.map(|order| (order.id, order.quantity)).collect::<Vec<_>>(), matching.twaps.len())
        };
        until("the large order is finished", || slow(&exchange).1 == 0);
        assert_eq!(slow(&exchange).0, [(401, 3), (402, 5), (403, 5), (404, 5)]);
        let orders: Vec<_> = (400..800).map(|id| Command::New(feed::order(id, 800))).collect();
        exchange.gate().call_all(&orders).expect("executed");
        exchange.stop().expect("stopped");
        drop(exchange);

        let table = summary(&mut market(scratch.path(), 0));
        assert!(table.contains(AFTER_800_ORDERS) && table.ends_with("\ntrades 613\n"), "{table}");
        assert_eq!(stored(scratch.path())[0], 613);
    });
}

fn append(directory: &Path, messages: &[(Released, Option<&str>)]) {
    let stream = Stream::open(directory.join("stream")).expect("opened");
    for (message, id) in messages {
        let bytes = postcard::to_vec(message).expect("encoded");
        let message = id.iter().fold(Message::new(&bytes), |message, id| message.id(id));
        stream.publisher().publish(message).expect("published").wait().expect("committed");
    }
}

#[test]
fn the_work_that_the_old_agents_had_left_is_done_once() {
    within("a migration after a crash", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let symbol = "A".parse().expect("a symbol");
        let order = |id, side, quantity| Order {
            id,
            account: id as u32,
            symbol,
            side,
            price: 100,
            quantity,
            time: id * 60_000,
            filled: 0,
        };
        let orders = [order(0, Side::Sell, 10), order(1, Side::Buy, 1), order(2, Side::Buy, 2)];
        let mut messages = Vec::from(orders.map(|order| (Released::Order(order), None)));
        messages.extend(orders.map(|order| (Released::Accepted(order), None)));
        // The second trade isn't published yet, and the risk agent hasn't seen the last two orders.
        let first = Trade { symbol, price: 100, quantity: 1, buyer: 1, seller: 0, time: 60_000 };
        messages.push((Released::Trade(first), Some("agent/trading/4/0")));
        messages
            .extend([order(3, Side::Buy, 3), order(4, Side::Buy, 0)].map(|it| (Released::Order(it), None)));
        append(scratch.path(), &messages);

        // Simulate a crash just before the migration's last step, by removing the file `opening` and the
        // directory `orders`.
        summary(&mut market(scratch.path(), 0));
        std::fs::remove_file(scratch.path().join("opening")).expect("removed");
        let refusal = Exchange::start(scratch.path()).expect_err("the order path has its own state");
        assert!(refusal.to_string().contains("never migrated"), "{refusal}");
        std::fs::remove_dir_all(scratch.path().join("orders")).expect("removed");
        let table = summary(&mut market(scratch.path(), 0));
        assert!(
            table.ends_with("A              3           6     1.00    0.000000               1\ntrades 3\n"),
            "{table}"
        );
        assert_eq!(stored(scratch.path()), [3, 600, 2]);

        // The old release has run again since the migration.
        append(scratch.path(), &[(Released::Order(order(5, Side::Buy, 1)), None)]);
        let refusal = Exchange::start(scratch.path()).expect_err("an order would be lost");
        assert!(refusal.to_string().contains("never migrated"), "{refusal}");
    });
}
