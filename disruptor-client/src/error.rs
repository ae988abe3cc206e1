//! Errors: what is wrong, what to do about it, and whether to retry.

use std::fmt;
use std::time::Duration;

use disruptor_api::{Code, Refusal};

pub(crate) type Result<T = (), E = Error> = std::result::Result<T, E>;

/// Why a call failed. When displayed, the error has its hint on a second line.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Error {
    /// The URL or the certificates are invalid.
    Settings {
        /// What is wrong.
        text: String,
        /// What to do about it.
        help: &'static str,
    },
    /// The server can't be reached, or the connection has broken.
    Unreachable {
        /// The server's URL.
        url: String,
        /// The underlying error.
        reason: String,
        /// Whether the server may have received the request.
        was_sent: bool,
        /// The number of events that this call stored before the error.
        stored: u64,
    },
    /// The server has rejected the request.
    Refused(Box<Refusal>),
    /// The response doesn't come from `disruptor serve`, or doesn't match the requested type.
    Answer {
        /// The server's URL.
        url: String,
        /// What is wrong.
        reason: String,
    },
    /// A value wasn't sent: it can't be serialized, or it or its binary reply would be read as another value.
    Data {
        /// What is wrong.
        reason: String,
        /// The number of events that this call stored before the error.
        stored: u64,
    },
    /// A backup is damaged or incomplete, or its directory can't be used.
    Backup {
        /// What is wrong.
        text: String,
        /// What to do about it.
        help: &'static str,
    },
    /// A [session](crate::Session) is over. A call that gets this error wasn't applied.
    #[non_exhaustive]
    SessionClosed {
        /// `left`, `expired`, `overflow`, `lost` or `unknown`.
        reason: String,
        /// The number of private messages that the session didn't get, if the service can tell.
        missed: Option<u64>,
    },
}

/// Why a server is unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectionFault {
    /// The server's certificate isn't trusted.
    Certificate,
    /// The server doesn't speak plain HTTP, for example because it expects TLS.
    Protocol,
    /// The connection was refused, broke, or timed out.
    Network,
}

impl Error {
    pub(crate) fn data(error: impl fmt::Display) -> Self {
        Self::Data { reason: error.to_string(), stored: 0 }
    }

    /// Returns the error of a request that the server at this URL hasn't received.
    pub(crate) fn unreachable(url: &str, reason: String) -> Self {
        Self::Unreachable { url: without_credentials(url), reason, was_sent: false, stored: 0 }
    }

    /// Notes that an unreachable server may have received the request.
    pub(crate) fn after_sending(mut self) -> Self {
        if let Self::Unreachable { was_sent, .. } = &mut self {
            *was_sent = true;
        }
        self
    }

    pub(crate) fn session_closed(reason: &str, missed: Option<u64>) -> Self {
        Self::SessionClosed { reason: reason.to_owned(), missed }
    }

    /// Returns the server's error code, if the server has rejected the request. If the code is missing or
    /// unknown to this version, returns the general code for the HTTP status.
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        match self {
            Self::Refused(refusal) => Some(refusal.code),
            Self::SessionClosed { .. } => Some(Code::SessionClosed),
            _ => None,
        }
    }

    /// Returns why the server is unreachable, if it is.
    #[must_use]
    pub fn connection_fault(&self) -> Option<ConnectionFault> {
        // ureq reports most failures of TLS as I/O errors, so only the message tells them apart.
        let Self::Unreachable { reason, .. } = self else { return None };
        Some(match reason {
            _ if reason.contains("certificate") => ConnectionFault::Certificate,
            _ if reason.contains("protocol") => ConnectionFault::Protocol,
            _ => ConnectionFault::Network,
        })
    }

    /// Returns what is wrong, without the hint.
    #[must_use]
    pub fn text(&self) -> String {
        match self {
            Self::Settings { text, .. } | Self::Backup { text, .. } => text.clone(),
            Self::Unreachable { url, reason, was_sent: true, .. } => {
                format!("no response from {url}: {reason}")
            }
            Self::Unreachable { url, reason, .. } => format!("cannot reach {url}: {reason}"),
            Self::Refused(refusal) => refusal.detail.clone(),
            Self::Answer { url, reason } => format!("{url} sent an invalid response: {reason}"),
            Self::Data { reason, .. } => format!("the data can't be sent: {reason}"),
            Self::SessionClosed { reason, .. } => format!("the session has closed: {reason}"),
        }
    }

    /// Returns what to do about it.
    #[must_use]
    pub fn help(&self) -> Option<&str> {
        match self {
            Self::Settings { help, .. } | Self::Backup { help, .. } => Some(help),
            Self::Unreachable { was_sent: true, .. }
                if self.connection_fault() == Some(ConnectionFault::Network) =>
            {
                Some("the server may have applied the request")
            }
            Self::Unreachable { .. } => self.connection_fault().map(|fault| match fault {
                ConnectionFault::Certificate => {
                    "for a private certificate, pass the PEM file of its certificate authority"
                }
                ConnectionFault::Protocol => "a server with TLS needs a URL with `https://`",
                ConnectionFault::Network => "start a server with `disruptor serve`, or check the URL",
            }),
            Self::Refused(refusal) => refusal.help.as_deref(),
            Self::Answer { .. } => Some("check that this is the address of `disruptor serve`"),
            Self::Data { .. } => None,
            Self::SessionClosed { .. } => Some("open a new session"),
        }
    }

    /// Returns the HTTP status, if the server has rejected the request.
    #[must_use]
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Refused(refusal) => Some(refusal.status),
            Self::SessionClosed { .. } => Some(410),
            _ => None,
        }
    }

    /// If the [condition](crate::Message::expect) of a publish request doesn't hold, returns the sequence of
    /// the actual last event, or -1 if there is no event.
    #[must_use]
    pub fn actual(&self) -> Option<i64> {
        if let Self::Refused(refusal) = self { refusal.actual } else { None }
    }

    /// Returns the number of events that were stored before the error. Don't publish them again.
    #[must_use]
    pub fn stored(&self) -> u64 {
        match self {
            Self::Refused(refusal) => refusal.stored.unwrap_or(0),
            Self::Unreachable { stored, .. } | Self::Data { stored, .. } => *stored,
            _ => 0,
        }
    }

    /// Adds the number of events that earlier requests of the same call have stored.
    pub(crate) fn after(mut self, events: u64) -> Self {
        match &mut self {
            Self::Refused(refusal) if events > 0 => *refusal.stored.get_or_insert(0) += events,
            Self::Unreachable { stored, .. } | Self::Data { stored, .. } => *stored += events,
            _ => {}
        }
        self
    }

    /// Whether the server is unreachable or busy, so that a retry can succeed.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::Unreachable { .. } => true,
            // A failed service needs an operator, so report the error immediately instead of retrying.
            Self::Refused(refusal) if refusal.code == Code::ServiceFailed => false,
            Self::Refused(refusal) => {
                matches!((refusal.status, refusal.retry_after), (429 | 502..=504, _) | (409, Some(_)))
            }
            _ => false,
        }
    }

    /// Whether it is certain that the request had no effect.
    pub(crate) fn is_without_effect(&self) -> bool {
        self.is_outcome_known() && self.stored() == 0
    }

    /// Whether it is certain that the request had no effect beyond its [`stored`](Self::stored) events.
    #[must_use]
    pub fn is_outcome_known(&self) -> bool {
        match self {
            Self::Unreachable { was_sent, .. } => !was_sent,
            // With a 502 or 504, a proxy or a server says that it doesn't know what became of the request.
            Self::Refused(refusal) => !matches!(refusal.status, 502 | 504),
            _ => false,
        }
    }

    pub(crate) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Refused(refusal) => refusal.retry_after,
            _ => None,
        }
    }
}

/// Returns a URL without a user and a password.
pub(crate) fn without_credentials(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
    let authority = rest.split('/').next().unwrap_or(rest);
    format!("{scheme}://{}", &rest[authority.rfind('@').map_or(0, |at| at + 1)..])
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text())?;
        self.help().map_or(Ok(()), |help| write!(f, "\nhelp: {help}"))
    }
}

impl std::error::Error for Error {}

impl From<Refusal> for Error {
    fn from(mut refusal: Refusal) -> Self {
        if refusal.code == Code::Unknown {
            refusal.code = Code::of_status(refusal.status);
        }
        Self::Refused(Box::new(refusal))
    }
}
