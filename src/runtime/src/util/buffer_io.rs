//! An in-memory `Read` and `Write` adapter for the WebSocket library, which expects a socket.

use std::io::{self, Read, Write};

use bytes::{Buf as _, BytesMut};

/// A pair of buffers that stands in for a socket.
#[derive(Debug, Default)]
pub struct BufferIo {
    pub incoming: BytesMut,
    pub outgoing: Vec<u8>,
}

impl Read for BufferIo {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.incoming.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }

        let length = buffer.len().min(self.incoming.len());
        self.incoming.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

impl Write for BufferIo {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.outgoing.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
