//! Items of earlier releases, kept so that programs written for them still compile.

use crate::error::{OriginateError, SignalError};
use crate::flow::Transport;

impl Transport {
    #[doc(hidden)]
    #[deprecated(note = "use `is_stream`")]
    #[must_use]
    pub const fn is_reliable(self) -> bool {
        self.is_stream()
    }
}

/// Lets `?` convert the error of `Node::originate`, which was a `String` in earlier releases.
#[doc(hidden)]
impl From<OriginateError> for String {
    fn from(error: OriginateError) -> Self {
        error.to_string()
    }
}

/// Lets `?` convert the error of `Node::signal`, which was a `String` in earlier releases.
#[doc(hidden)]
impl From<SignalError> for String {
    fn from(error: SignalError) -> Self {
        error.to_string()
    }
}

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    use super::*;

    #[test]
    fn only_udp_is_unreliable() {
        use Transport::{Tcp, Tls, Udp, Ws, Wss};
        let reliable = [Udp, Tcp, Tls, Ws, Wss].map(Transport::is_reliable);
        assert_eq!(reliable, [false, true, true, true, true]);
    }

    #[test]
    fn errors_convert_to_their_message() {
        assert_eq!(String::from(OriginateError::Order("busy".into())), "busy");
        assert_eq!(String::from(SignalError::NoCall), "no such call");
    }
}
