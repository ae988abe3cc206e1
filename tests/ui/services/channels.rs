// Messages of a wrong type, and targets that aren't declared or aren't services.
use disruptor_service::{To, disruptor, state_as_json};

#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub struct Cents(u64);
state_as_json!(Cents);

disruptor! {
    pub struct Wallet;
    input: price: u64;
    reply: paid: u64;
    charge(&price) -> paid = |price| *price;
    < journal -> charge >
}

disruptor! {
    pub struct WrongMessage;
    input: price: u64;
    reply: sold: u64;
    sell(&price, wallet: To<WalletService>) -> sold { state: Cents } = |_, price, wallet| {
        wallet.send(&"a price");
        *price
    };
    < journal -> sell >
}

disruptor! {
    pub struct UndeclaredTarget;
    input: price: u64;
    reply: sold: u64;
    sell(&price) -> sold { state: Cents } = |_, price| {
        wallet.send(price);
        *price
    };
    < journal -> sell >
}

disruptor! {
    pub struct NoService;
    input: price: u64;
    reply: sold: u64;
    sell(&price, wallet: To<Cents>) -> sold { state: Cents } = |_, price, _| *price;
    < journal -> sell >
}

disruptor! {
    pub struct WithoutState;
    input: price: u64;
    reply: sold: u64;
    sell(&price, wallet: To<WalletService>) -> sold = |price, _| *price;
    < journal -> sell >
}

fn main() {}
