//! Orders and trades from CSV files, as venues and spreadsheets write them.

use std::io::Read;
use std::path::Path;

use disruptor_engine::BoxError;
use encoding_rs_io::DecodeReaderBytes;

use super::price;
use crate::message::{Command, Order, Side, Trade};

/// The columns, with their alternative names.
const COLUMNS: [(&str, &[&str]); 6] = [
    ("account", &["account", "acct", "client"]),
    ("symbol", &["symbol", "ticker", "instrument"]),
    ("side", &["side", "direction", "b/s"]),
    ("price", &["price", "limit", "px"]),
    ("quantity", &["quantity", "qty", "size", "volume"]),
    ("time", &["time", "timestamp"]),
];

/// Reads orders from a CSV file. The file may use any Unicode encoding, any column order, and commas,
/// semicolons or tabs as separators. If there is no side column, the rows are trades from another venue. The
/// time column is optional, in milliseconds since 1970.
///
/// # Errors
/// Returns the first error, with its line.
pub fn read(path: &Path) -> Result<Vec<Command>, BoxError> {
    let mut text = String::new();
    DecodeReaderBytes::new(std::fs::File::open(path)?).read_to_string(&mut text).map_err(|error| {
        let remedy = "if the file opens elsewhere, save it as CSV in UTF-8";
        format!("{}: {error}; {remedy}", path.display())
    })?;
    parse(&text).map_err(|error| format!("{}: {error}", path.display()).into())
}

fn parse(text: &str) -> Result<Vec<Command>, String> {
    // Some spreadsheets declare their separator in the first line.
    let text = text.strip_prefix("sep=").and_then(|rest| Some(rest.split_once('\n')?.1)).unwrap_or(text);
    let first = text.lines().next().unwrap_or_default();
    let separator = b";\t,".iter().copied().max_by_key(|separator| {
        // Ties go to the last candidate, so a file with one column counts as comma-separated.
        first.bytes().filter(|byte| byte == separator).count()
    });
    let mut rows = csv::ReaderBuilder::new()
        .delimiter(separator.expect("there are three"))
        .trim(csv::Trim::All)
        .flexible(true)
        .from_reader(text.as_bytes());
    let names: Vec<String> =
        rows.headers().map_err(|error| error.to_string())?.iter().map(str::to_lowercase).collect();
    let places =
        COLUMNS.map(|(column, known)| (column, names.iter().position(|name| known.contains(&name.as_str()))));
    let has_sides = places[2].1.is_some();
    let is_missing = |(column, place): &&(&str, Option<usize>)| {
        place.is_none() && *column != "time" && (has_sides || *column != "side" && *column != "account")
    };
    if let Some((column, _)) = places.iter().find(is_missing) {
        return Err(format!("line 1 has no column `{column}`, only `{}`", names.join("`, `")));
    }
    let mut messages = Vec::new();
    for row in rows.records() {
        let row = row.map_err(|error| error.to_string())?;
        if row.iter().all(str::is_empty) {
            continue;
        }
        let line = row.position().map_or(0, csv::Position::line);
        let [account, symbol, side, limit, quantity, time] =
            places.map(|(_, place)| place.and_then(|place| row.get(place)).unwrap_or_default());
        let message = || -> Result<Command, String> {
            let number = |name: &str, text: &str| {
                text.parse::<u64>()
                    .map_err(|_| format!("`{text}` is not a valid {name}: write a whole number"))
            };
            let (symbol, quantity) = (symbol.to_uppercase().parse()?, number("quantity", quantity)?);
            let time = if time.is_empty() { 0 } else { number("time", time)? };
            if !has_sides {
                let price = price(limit)?;
                if price == 0 || quantity == 0 {
                    return Err("a trade needs a price and a quantity above zero".to_owned());
                }
                return Ok(Command::Trade(Trade { symbol, price, quantity, time, ..Trade::default() }));
            }
            let side = match side.to_lowercase().as_str() {
                "buy" | "b" | "1" => Side::Buy,
                "sell" | "s" | "2" => Side::Sell,
                _ => return Err(format!("`{side}` is not a side: write buy or sell")),
            };
            let account =
                u32::try_from(number("account", account)?).map_err(|_| "the account is too large")?;
            let price = match limit.to_lowercase().as_str() {
                "any" | "market" => 0,
                "" => return Err("the price is missing: write `any` for a market order".to_owned()),
                _ => price(limit)?,
            };
            Ok(Command::New(Order { id: 0, account, symbol, side, price, quantity, time, filled: 0 }))
        };
        messages.push(message().map_err(|error| format!("line {line}: {error}"))?);
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_are_read_from_files_as_people_save_them() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("orders.csv");
        let plain = "account,symbol,side,price,quantity\n7,ACME,buy,101.25,5\n8,acme,SELL,any,3\n";
        let german = "Symbol;Account;Side;Px;Qty\r\nACME;7;B;101,25;5\r\nACME;8;S;Market;3\r\n;;;;\r\n";
        let utf16: Vec<u8> =
            "\u{feff}".encode_utf16().chain(german.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        let tabs = format!("\u{feff}{}", plain.replace(',', "\t"));
        let read_bytes = |bytes: &[u8]| {
            std::fs::write(&path, bytes).expect("written");
            read(&path).expect("readable")
        };
        let expected = read_bytes(plain.as_bytes());
        let [Command::New(first), Command::New(second)] = &expected[..] else { panic!("{expected:?}") };
        assert_eq!((first.price, second.side), (10_125, Side::Sell));
        assert_eq!(read_bytes(&utf16), expected);
        assert_eq!(read_bytes(tabs.as_bytes()), expected);
        let trades = read_bytes(b"Ticker;Size;Price\r\nacme;7;1,5\r\n");
        let [Command::Trade(trade)] = &trades[..] else { panic!("{trades:?}") };
        assert_eq!((trade.symbol.to_string().as_str(), trade.quantity, trade.price), ("ACME", 7, 150));
    }

    #[test]
    fn mistakes_name_the_line_and_the_remedy() {
        let wrong = |text: &str| parse(text).expect_err("it is wrong");
        assert!(wrong("account,symbol,side,price\n").contains("no column `quantity`"));
        let row = |row: &str| wrong(&format!("account,symbol,side,price,quantity\n1,A,buy,1,1\n{row}\n"));
        assert!(row("1,A,hold,1,1").contains("line 3: `hold` is not a side: write buy or sell"));
        assert!(row("1,A,buy,,1").contains("line 3: the price is missing"));
        assert!(row("1,A,buy,1,many").contains("line 3: `many` is not a valid quantity"));
    }
}
