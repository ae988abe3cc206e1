//! A standby: a thread that gets every journaled row over TCP and counts flights, too.

use std::io::{self, BufWriter, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use disruptor_pipeline::BoxError;

use crate::rows::{self, Row};
use crate::table::Table;

/// How long the standby may be unresponsive before the run fails.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The connection to the standby. Rows go over it as lines of CSV.
pub(crate) struct Standby {
    connection: BufWriter<TcpStream>,
}

impl Standby {
    /// Starts a standby and sends it the header of the table.
    pub(crate) fn start(header: &Row) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let connection = TcpStream::connect(listener.local_addr()?)?;
        connection.set_read_timeout(Some(TIMEOUT))?;
        connection.set_write_timeout(Some(TIMEOUT))?;
        let (primary, _) = listener.accept()?;
        thread::spawn(move || {
            if let Err(error) = count(primary) {
                eprintln!("standby: {error}");
            }
        });
        let mut standby = Self { connection: BufWriter::new(connection) };
        standby.send(header, true)?;
        Ok(standby)
    }

    /// Sends a row. It is flushed at the end of its batch at the latest.
    pub(crate) fn send(&mut self, row: &Row, end_of_batch: bool) -> io::Result<()> {
        self.connection.write_all(&row.text)?;
        if end_of_batch { self.connection.flush() } else { Ok(()) }
    }

    /// Closes the stream. Returns how many rows the standby has counted, and whether its table equals
    /// `table`.
    pub(crate) fn finish(self, table: &Table) -> Result<(u64, bool), BoxError> {
        let mut connection = self.connection.into_inner()?;
        connection.shutdown(Shutdown::Write)?;
        let mut answer = String::new();
        connection.read_to_string(&mut answer)?;
        let (events, counted) = answer.split_once('\n').ok_or("the standby has ended without an answer")?;
        Ok((events.parse()?, counted == table.to_string()))
    }
}

/// Counts the incoming rows, and responds with the row count and the table.
fn count(mut primary: TcpStream) -> Result<(), BoxError> {
    let (_, mut parser, mut rows) = rows::open(primary.try_clone()?)?;
    let (mut row, mut table) = (Row::default(), Table::default());
    while rows.read(&mut row)? {
        table.add(&parser.parse(&row));
    }
    Ok(primary.write_all(format!("{}\n{table}", table.events()).as_bytes())?)
}
