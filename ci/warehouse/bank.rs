//! A ledger in two builds, for the explorer's step `deploy`. `NEW_BUILD` chooses the second one, which adds a
//! field and a command to the input, and a field to the state. It needs no version.

use std::collections::BTreeMap;
use std::process::ExitCode;

use disruptor_service::{Context, stored_as_json};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Outcome {
    ok: bool,
}

#[derive(Serialize, Deserialize)]
struct Booked {
    from: String,
    to: String,
    amount: i64,
}

#[derive(Deserialize)]
struct Query {
    account: String,
}

#[derive(Serialize)]
struct Balance {
    balance: i64,
}

stored_as_json!(Outcome, Booked);

type Balances = BTreeMap<String, i64>;

fn transfer(balances: &mut Balances, [from, to]: [&str; 2], amount: i64, fee: i64, cx: &mut Context) -> bool {
    let is_covered = from == "bank" || balance(balances, from).balance >= amount + fee;
    if is_covered {
        *balances.entry(from.to_owned()).or_default() -= amount + fee;
        *balances.entry(to.to_owned()).or_default() += amount;
        cx.emit(&Booked { from: from.to_owned(), to: to.to_owned(), amount });
    }
    is_covered
}

fn balance(balances: &Balances, account: &str) -> Balance {
    Balance { balance: balances.get(account).copied().unwrap_or(0) }
}

mod old {
    use disruptor_server::{Served, Server};
    use disruptor_service::{Context, disruptor, state_as_json, stored_as_json};
    use serde::{Deserialize, Serialize};

    use super::{Balances, ExitCode, Outcome, Query, balance, transfer};

    disruptor! {
        struct Bank;
        input: command: Command;
        reply: outcome: Outcome;
        book(&command, context) -> outcome { state: Ledger };
        < journal -> replicate -> book >
    }

    #[derive(Serialize, Deserialize)]
    enum Command {
        Transfer { from: String, to: String, amount: i64 },
    }

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Ledger {
        balances: Balances,
    }

    stored_as_json!(Command);
    state_as_json!(Ledger);

    impl Ledger {
        fn book(&mut self, command: &Command, context: &mut Context) -> Outcome {
            let Command::Transfer { from, to, amount } = command;
            Outcome { ok: transfer(&mut self.balances, [from, to], *amount, 0, context) }
        }
    }

    pub(super) fn main() -> ExitCode {
        let bank = Served::new(Bank { book: Ledger::default() }.service())
            .query(|ledger: &Ledger, query: Query| balance(&ledger.balances, &query.account));
        Server::builder().service("bank", bank).main()
    }
}

mod new {
    use disruptor_server::{Served, Server};
    use disruptor_service::{Context, disruptor, state_as_json, stored_as_json};
    use serde::{Deserialize, Serialize};

    use super::{Balance, Balances, ExitCode, Outcome, Query, balance, transfer};

    disruptor! {
        struct Bank;
        input: command: Command;
        reply: outcome: Outcome;
        book(&command, context) -> outcome { state: Ledger };
        < journal -> replicate -> book >
    }

    #[derive(Serialize, Deserialize)]
    enum Command {
        Transfer {
            from: String,
            to: String,
            amount: i64,
            #[serde(default)]
            fee: i64,
        },
        Withdraw {
            from: String,
            amount: i64,
        },
    }

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Ledger {
        balances: Balances,
        #[serde(default)]
        fees: i64,
    }

    stored_as_json!(Command);
    state_as_json!(Ledger);

    impl Ledger {
        fn book(&mut self, command: &Command, context: &mut Context) -> Outcome {
            let (accounts, amount, fee): ([&str; 2], _, _) = match command {
                Command::Transfer { from, to, amount, fee } => ([from, to], *amount, *fee),
                Command::Withdraw { from, amount } => ([from, "bank"], *amount, 0),
            };
            let ok = transfer(&mut self.balances, accounts, amount, fee, context);
            if ok {
                self.fees += fee;
            }
            Outcome { ok }
        }

        fn balance(&self, query: Query) -> Balance {
            match query.account.as_str() {
                "fees" => Balance { balance: self.fees },
                account => balance(&self.balances, account),
            }
        }
    }

    pub(super) fn main() -> ExitCode {
        let bank = Served::new(Bank { book: Ledger::default() }.service()).query(Ledger::balance);
        Server::builder().service("bank", bank).main()
    }
}

fn main() -> ExitCode {
    if std::env::var_os("NEW_BUILD").is_some() { new::main() } else { old::main() }
}
