use disruptor_service::Simulation;
use disruptor_service::simulation::Random;

use super::*;

fn order(random: &mut Random) -> Order {
    match random.number(0..5) {
        0..2 => {
            Order::Place { owner: random.choose(&["anna", "ben"]).into(), cents: random.number(1..90) as u32 }
        }
        2..4 => Order::Confirm(random.number(1..60)),
        _ => Order::Cancel(random.number(1..60)),
    }
}

#[test]
fn the_shop_has_the_price_of_each_sold_order() {
    let deposit =
        |random: &mut Random| Pay::Deposit { owner: random.choose(&["anna", "ben"]).into(), cents: 20 };
    let wallet =
        Simulation::new(|| Wallet { book: Accounts::default() }.service(), move |it| Call(deposit(it)));
    let report = Simulation::new(|| Orders { decide: Book::default() }.service(), |it| Call(order(it)))
        .named("shop")
        .with(wallet)
        .settled("the books agree", |services| {
            let (book, accounts): (Book, Accounts) = (services.state(), services.state());
            accounts.cents.get("shop").copied().unwrap_or(0) == book.sold_cents
                && accounts.reserved.keys().eq(book.reserved.keys())
                && book.placed.is_empty()
        })
        .seeds(0..10)
        .assert();
    assert!(report.delivered > 1_000 && report.own_calls > 0, "{report:?}");
}
