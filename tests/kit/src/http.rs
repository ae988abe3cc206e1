//! A blocking HTTP client that neither retries nor redirects, so that tests see what the server sent.
//!
//! A request is written like `GET /health`, and a header like `Accept: text/csv`. A request uses HTTP/1.1
//! unless it names its version. The functions that return no `Result` panic if the connection fails.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::Patience;

/// A complete response.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    /// The body, without the framing of its chunks.
    pub body: Vec<u8>,
}

impl Response {
    /// Returns the body, which must be UTF-8.
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).expect("UTF-8")
    }

    /// Returns the value of the first header with this name.
    pub fn header(&self, name: &str) -> Option<&str> {
        header(self.head.lines(), name)
    }

    /// Asserts the status.
    #[track_caller]
    pub fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", String::from_utf8_lossy(&self.body));
        self
    }
}

fn header<'a>(lines: impl Iterator<Item = &'a str>, name: &str) -> Option<&'a str> {
    lines.filter_map(|line| line.split_once(": ")).find(|it| it.0.eq_ignore_ascii_case(name)).map(|it| it.1)
}

/// A socket whose read timeout is only the interval at which a [`Patience`] is checked.
struct Patient(TcpStream);

impl Read for Patient {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut patience = Patience::default();
        loop {
            match self.0.read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => patience.check("a response"),
                result => return result,
            }
        }
    }
}

/// A response that is still being received.
pub struct Live {
    /// The status code.
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    reader: BufReader<Patient>,
    is_chunked: bool,
    /// The unread length of a body without chunks. `None` if the body ends with the connection.
    left_bytes: Option<usize>,
}

impl Live {
    fn read(stream: TcpStream) -> io::Result<Self> {
        let (mut reader, mut head) = (BufReader::new(Patient(stream)), String::new());
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head)? == 0 {
                return Err(io::Error::new(ErrorKind::UnexpectedEof, format!("closed after {head:?}")));
            }
        }
        let status = head.get(9..12).and_then(|it| it.parse().ok()).ok_or(ErrorKind::InvalidData)?;
        let length = header(head.lines(), "content-length").map(|it| it.parse().expect("a length"));
        let left_bytes = length.or(head.starts_with("HTTP/1.1").then_some(0));
        let is_chunked = header(head.lines(), "transfer-encoding") == Some("chunked");
        Ok(Self { status, head, reader, is_chunked, left_bytes })
    }

    /// Reads the next chunk, or the whole body if it has no chunks. Returns no bytes at the end of the
    /// response, and an error if the response is cut short.
    pub fn part(&mut self) -> io::Result<Vec<u8>> {
        let mut part = Vec::new();
        if self.is_chunked {
            let mut size = String::new();
            self.reader.read_line(&mut size)?;
            let bytes = usize::from_str_radix(size.trim(), 16).map_err(io::Error::other)?;
            part.resize(bytes, 0);
            self.reader.read_exact(&mut part)?;
            self.reader.read_exact(&mut [0; 2])?;
        } else if let Some(bytes) = self.left_bytes.replace(0) {
            part.resize(bytes, 0);
            self.reader.read_exact(&mut part)?;
        } else {
            self.reader.read_to_end(&mut part)?;
        }
        Ok(part)
    }

    /// Waits for the lines of the next part.
    #[track_caller]
    pub fn lines(&mut self) -> Vec<String> {
        let part = String::from_utf8(self.part().expect("a whole part")).expect("UTF-8");
        part.lines().map(str::to_owned).collect()
    }

    /// Reads the rest of the response.
    #[track_caller]
    pub fn end(self) -> Response {
        self.try_end().expect("the whole response")
    }

    fn try_end(mut self) -> io::Result<Response> {
        let mut body = Vec::new();
        loop {
            match self.part()? {
                part if part.is_empty() => {
                    return Ok(Response { status: self.status, head: self.head, body });
                }
                part => body.extend(part),
            }
        }
    }
}

/// Opens a connection on which a hung server fails the test. Read it only through this module, because its
/// read timeout is short.
pub fn connect(server: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(server)?;
    stream.set_read_timeout(Some(Duration::from_secs(1)))?;
    Ok(stream)
}

/// Waits for the head of the response to a request that the test has written itself.
#[track_caller]
pub fn read_head(stream: TcpStream) -> Live {
    Live::read(stream).expect("a response")
}

/// Writes a request. It adds `Host` and `Content-Length`, unless the headers replace them.
pub fn send(mut stream: &TcpStream, request: &str, headers: &[&str], body: &[u8]) -> io::Result<()> {
    let has = |name| header(headers.iter().flat_map(|it| it.lines()), name).is_some();
    let mut head = format!("{request}{}\r\n", if request.contains(" HTTP/") { "" } else { " HTTP/1.1" });
    if !has("host") {
        head += &format!("Host: {}\r\n", stream.peer_addr()?);
    }
    if !has("transfer-encoding") {
        head += &format!("Content-Length: {}\r\n", body.len());
    }
    head.extend(headers.iter().flat_map(|line| [line, "\r\n"]));
    stream.write_all(&[head.as_bytes(), b"\r\n", body].concat())
}

fn begin_on(stream: TcpStream, request: &str, headers: &[&str], body: &[u8]) -> io::Result<Live> {
    // The server may respond and close the connection before it has read the whole request.
    let _ = send(&stream, request, headers, body);
    Live::read(stream)
}

/// Makes a request on an open connection, which can then be used again.
pub fn call_on(stream: &TcpStream, request: &str, headers: &[&str], body: &[u8]) -> io::Result<Response> {
    begin_on(stream.try_clone()?, request, headers, body)?.try_end()
}

/// Like [`begin`], for a server that may be down or get killed.
pub fn try_begin(server: SocketAddr, request: &str, headers: &[&str], body: &[u8]) -> io::Result<Live> {
    begin_on(connect(server)?, request, headers, body)
}

/// Like [`call`], for a server that may be down or get killed.
pub fn try_call(server: SocketAddr, request: &str, headers: &[&str], body: &[u8]) -> io::Result<Response> {
    try_begin(server, request, headers, body)?.try_end()
}

/// Sends a request on a new connection, and returns when the head of the response has arrived.
#[track_caller]
pub fn begin(server: SocketAddr, request: &str, headers: &[&str], body: &[u8]) -> Live {
    try_begin(server, request, headers, body).expect(request)
}

/// Sends a request on a new connection, and waits for the whole response.
#[track_caller]
pub fn call(server: SocketAddr, request: &str, headers: &[&str], body: &[u8]) -> Response {
    begin(server, request, headers, body).end()
}

/// Makes a `GET` request without headers.
#[track_caller]
pub fn get(server: SocketAddr, path: &str) -> Response {
    call(server, &format!("GET {path}"), &[], b"")
}
