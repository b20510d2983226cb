//! Why an HTTP request has failed.

use std::error::Error;
use std::io::ErrorKind;

use crate::util::BulkheadRefusal;

/// Why an HTTP request got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HttpError {
    /// The host is reachable, but nothing listens on the port.
    #[error("connection refused")]
    Refused,
    /// The request was not sent, for the given reason.
    #[error("{0}")]
    Unreached(String),
    /// The server has ended the connection while it was being opened. The request was not sent.
    #[error("{0}")]
    Reset(String),
    /// The exchange failed. The server may have received the request.
    #[error("{0}")]
    Broken(String),
    /// The response body exceeds this many bytes.
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
}

impl HttpError {
    /// Returns whether the request has certainly not reached the server.
    pub const fn is_unsent(&self) -> bool {
        matches!(self, Self::Refused | Self::Unreached(_) | Self::Reset(_))
    }
}

impl From<BulkheadRefusal> for HttpError {
    fn from(refusal: BulkheadRefusal) -> Self {
        Self::Unreached(format!("the server is unavailable: {refusal}"))
    }
}

/// Wraps an error that occurred before the request was sent.
pub(super) fn connect_error(error: impl ToString) -> HttpError {
    HttpError::Unreached(error.to_string())
}

/// Wraps an error of the TLS handshake, with advice for two common mistakes.
pub(super) fn tls_error(error: std::io::Error) -> HttpError {
    if matches!(
        error.kind(),
        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof
    ) {
        return HttpError::Reset(error.to_string());
    }

    let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
    if matches!(cause, Some(rustls::Error::InvalidMessage(_))) {
        return connect_error(format!(
            "the server's response is not TLS ({error}); check the URL's scheme and port"
        ));
    }

    // rustls has no variant and no message for this fault.
    if !error.to_string().contains("CaUsedAsEndEntity") {
        return connect_error(error);
    }
    connect_error(
        "the server's certificate is marked as a CA; create a self-signed one with \
         `-addext basicConstraints=CA:FALSE`",
    )
}

/// Wraps an error after which the server may have received the request.
pub(super) fn broken(error: &dyn Error) -> HttpError {
    HttpError::Broken(
        error
            .source()
            .map_or_else(|| error.to_string(), ToString::to_string),
    )
}
