//! A local web server that records the requests it receives, and sends the responses that a test specifies.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;

use rustls::{ServerConfig, ServerConnection, StreamOwned};
use testkit::LONG;

/// A request that the target received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) head: String,
    pub(crate) body: String,
    /// The number of the connection on which the request arrived.
    pub(crate) connection: usize,
}

impl Request {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let lines = self.head.lines().filter_map(|line| line.split_once(": "));
        lines.filter(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value).next()
    }
}

/// Returns the status line without the HTTP version, followed by any header lines. If the string is empty,
/// the target closes the connection instead of responding.
pub(crate) type Answer = dyn FnMut(&Request) -> String + Send;

pub(crate) struct Target {
    pub(crate) address: SocketAddr,
    requests: Receiver<Request>,
}

impl Target {
    /// Starts a target whose responses begin with the string that `answer` returns, such as `200 OK`.
    pub(crate) fn start(answer: impl FnMut(&Request) -> String + Send + 'static) -> Self {
        Self::start_with(None, answer)
    }

    /// Starts a target that speaks HTTPS.
    pub(crate) fn start_with(
        tls: Option<Arc<ServerConfig>>,
        answer: impl FnMut(&Request) -> String + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("it has one");
        let (sender, requests) = channel();
        let answer: Arc<Mutex<Box<Answer>>> = Arc::new(Mutex::new(Box::new(answer)));
        thread::spawn(move || {
            for (number, stream) in listener.incoming().map_while(Result::ok).enumerate() {
                let (sender, answer, tls) = (sender.clone(), Arc::clone(&answer), tls.clone());
                thread::spawn(move || match tls {
                    None => serve(stream, number, &sender, &answer),
                    Some(tls) => {
                        let connection = ServerConnection::new(tls).expect("valid");
                        serve(StreamOwned::new(connection, stream), number, &sender, &answer);
                    }
                });
            }
        });
        Self { address, requests }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}/hook", self.address)
    }

    /// Returns the next request.
    pub(crate) fn next(&self) -> Request {
        self.requests.recv_timeout(LONG).expect("it comes")
    }

    /// Returns the received requests that the test hasn't consumed yet.
    pub(crate) fn rest(&self) -> Vec<Request> {
        self.requests.try_iter().collect()
    }
}

pub(crate) fn serve(
    stream: impl Read + Write,
    connection: usize,
    sender: &Sender<Request>,
    answer: &Mutex<Box<Answer>>,
) {
    let mut reader = BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head).is_ok_and(|read| read > 0) {
                continue;
            }
            return;
        }
        let mut request = Request { head, body: String::new(), connection };
        let length = request.header("content-length").and_then(|length| length.parse().ok()).unwrap_or(0);
        let mut body = vec![0; length];
        if reader.read_exact(&mut body).is_err() {
            return;
        }
        request.body = String::from_utf8(body).expect("UTF-8");
        let status = answer.lock().expect("no panic")(&request);
        // The test may have ended.
        let _ = sender.send(request);
        if status.is_empty()
            || write!(reader.get_mut(), "HTTP/1.1 {status}\r\ncontent-length: 5\r\n\r\nwords").is_err()
        {
            return;
        }
    }
}
