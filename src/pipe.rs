//! Two buffers in the place of a socket, for WebSockets, whose library wants one that blocks.

use std::io::{self, Read, Write};

use bytes::{Buf as _, BytesMut};

/// What has come and what is to go, where a socket would be.
#[derive(Debug, Default)]
pub(crate) struct Pipe {
    pub(crate) came: BytesMut,
    pub(crate) goes: Vec<u8>,
}

impl Read for Pipe {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        if self.came.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let length = room.len().min(self.came.len());
        self.came.copy_to_slice(&mut room[..length]);
        Ok(length)
    }
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.goes.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
