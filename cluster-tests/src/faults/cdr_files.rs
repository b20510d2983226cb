//! Reads the CDRs that nodes append to their files.

use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;

use callring_observer::Cdr;

/// One node's CDR file, which may not exist yet.
#[derive(Debug)]
pub(super) struct CdrFile {
    path: PathBuf,
    file: Option<File>,
    /// The start of a line that is not complete yet.
    rest: Vec<u8>,
}

impl CdrFile {
    pub(super) const fn new(path: PathBuf) -> Self {
        Self {
            path,
            file: None,
            rest: Vec::new(),
        }
    }

    /// Returns the CDRs that were appended since the last call. It skips a line that a killed node
    /// left incomplete.
    pub(super) fn read_new(&mut self) -> Vec<Cdr> {
        if self.file.is_none() {
            self.file = File::open(&self.path).ok();
        }
        if let Some(file) = &mut self.file {
            file.read_to_end(&mut self.rest)
                .expect("a CDR file is read");
        }

        let last_newline = self.rest.iter().rposition(|byte| *byte == b'\n');
        let lines: Vec<u8> = self
            .rest
            .drain(..last_newline.map_or(0, |at| at + 1))
            .collect();
        let lines = String::from_utf8_lossy(&lines);
        lines.lines().filter_map(Cdr::from_json).collect()
    }
}
