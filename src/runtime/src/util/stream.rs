//! A byte stream with or without TLS.

use tokio::io::{AsyncRead, AsyncWrite};

/// Code that takes a `Box<dyn Stream>` is compiled once for both TCP and TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}
