//! What several tests need: the program, its stored data, and FIX messages as text.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};

use flate2::read::GzDecoder;
use testkit::{Process, http};
use tungstenite::{Message, WebSocket};

/// Starts `market --serve` on free ports. Returns the FIX, WebSocket and HTTP ports.
pub(crate) fn serve(data: &Path) -> (Process, [u16; 3]) {
    let mut program = Command::new(env!("CARGO_BIN_EXE_market"));
    program.args(["--serve", "--port", "0", "--data"]).arg(data);
    let mut process = Process::spawn(program.stdout(Stdio::piped()));
    let line = process.line();
    let ports = line.split("127.0.0.1:").skip(1).map(|rest| {
        rest.split(|next: char| !next.is_ascii_digit())
            .next()
            .and_then(|port| port.parse().ok())
            .expect("a port")
    });
    let ports = ports.collect::<Vec<u16>>().try_into().unwrap_or_else(|_| panic!("no ports in {line:?}"));
    (process, ports)
}

pub(crate) struct Json(pub(crate) WebSocket<TcpStream>);

impl Json {
    pub(crate) fn connect(port: u16) -> Self {
        Self::open(port, "/")
    }

    pub(crate) fn open(port: u16, path: &str) -> Self {
        let connection = TcpStream::connect(("127.0.0.1", port)).expect("the exchange listens");
        Self(tungstenite::client(format!("ws://localhost{path}"), connection).expect("a handshake").0)
    }

    pub(crate) fn send(&mut self, text: &str) {
        self.0.send(Message::text(text)).expect("sent");
    }

    pub(crate) fn read(&mut self) -> String {
        self.0.read().expect("a response").to_string()
    }

    pub(crate) fn ask(&mut self, text: &str) -> String {
        self.send(text);
        self.read()
    }
}

/// Adds BeginString, BodyLength and CheckSum to fields that are written with `|` as their separator.
pub(crate) fn frame(fields: &[u8]) -> Vec<u8> {
    let mut message = [format!("8=FIX.4.4|9={}|", fields.len()).as_bytes(), fields].concat();
    message.iter_mut().filter(|byte| **byte == b'|').for_each(|byte| *byte = 1);
    let sum = message.iter().fold(0_u8, |sum, byte| sum.wrapping_add(*byte));
    [message, format!("10={sum:03}\u{1}").into_bytes()].concat()
}

/// Whether a message, written with `|` as its separator, has all these fields.
pub(crate) fn has(message: &str, fields: &str) -> bool {
    fields.split('|').all(|field| message.contains(&format!("|{field}|")))
}

/// Returns the value of a field in a message that is written with `|` as its separator.
pub(crate) fn field(message: &str, tag: u32) -> &str {
    let value = message.split('|').find_map(|field| field.strip_prefix(&format!("{tag}=")));
    value.unwrap_or_else(|| panic!("{message} has no tag {tag}"))
}

/// Returns the response to a request for statistics.
pub(crate) fn get(port: u16, path: &str) -> http::Response {
    http::get(([127, 0, 0, 1], port).into(), path)
}

/// Returns the command `market --orders N --data DIR`.
pub(crate) fn market(data: &Path, orders: u64) -> Command {
    let mut program = Command::new(env!("CARGO_BIN_EXE_market"));
    program.args(["--orders", &orders.to_string(), "--data"]).arg(data);
    program.stdout(Stdio::piped()).stderr(Stdio::piped());
    program
}

/// Runs the program to its end, and returns its summary.
pub(crate) fn summary(program: &mut Command) -> String {
    let output = program.output().expect("the program starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

/// Returns the number of trades in the database, their value, and the number of bars. Checks that the history
/// files have the same number of trades.
pub(crate) fn stored(data: &Path) -> [i64; 3] {
    let database = rusqlite::Connection::open(data.join("market.sqlite")).expect("a database");
    let query = "SELECT count(*), sum(price * quantity), (SELECT count(*) FROM bars) FROM trades";
    let stored =
        database.query_row(query, [], |row| Ok([row.get(0)?, row.get(1)?, row.get(2)?])).expect("trades");
    let files = std::fs::read_dir(data.join("history")).expect("listed").flatten().map(|file| file.path());
    let lines = files.filter(|path| path.extension().is_some_and(|it| it == "gz")).map(|path| {
        BufReader::new(GzDecoder::new(std::fs::File::open(path).expect("readable"))).lines().count() as i64
    });
    assert_eq!(lines.sum::<i64>(), stored[0], "the trades in the history files");
    stored
}
