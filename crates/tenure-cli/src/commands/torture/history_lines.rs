//! Reads the lines of a saved history within fixed limits, so that a wrong file or an endless pipe cannot exhaust
//! memory.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::Path;

const MAX_FILE_BYTES: u64 = 1 << 30;
const MAX_LINE_BYTES: u64 = 1 << 20;
const MAX_LINES: u64 = 8_000_000;

/// The lines of a file, without their line endings.
pub(super) struct HistoryLines {
    reader: BufReader<File>,
    bytes_read: u64,
    lines_read: u64,
}

impl HistoryLines {
    pub(super) fn open(path: &Path) -> io::Result<HistoryLines> {
        let file = File::open(path)?;
        if file.metadata()?.len() > MAX_FILE_BYTES {
            return Err(too_large());
        }
        Ok(HistoryLines { reader: BufReader::new(file), bytes_read: 0, lines_read: 0 })
    }

    fn read_line(&mut self) -> io::Result<Option<String>> {
        let mut line = Vec::new();
        let length = self.reader.by_ref().take(MAX_LINE_BYTES + 1).read_until(b'\n', &mut line)? as u64;
        if length == 0 {
            return Ok(None);
        }
        self.bytes_read += length;
        self.lines_read += 1;
        let number = self.lines_read;
        if length > MAX_LINE_BYTES {
            return Err(io::Error::other(format!("line {number} is longer than the limit of 1 MiB")));
        }
        if self.bytes_read > MAX_FILE_BYTES || number > MAX_LINES {
            return Err(too_large());
        }
        let line =
            str::from_utf8(&line).map_err(|_| io::Error::other(format!("line {number} is not UTF-8")))?;
        Ok(Some(line.trim_start_matches('\u{feff}').trim_end().to_owned()))
    }
}

impl Iterator for HistoryLines {
    type Item = io::Result<String>;

    fn next(&mut self) -> Option<io::Result<String>> {
        self.read_line().transpose()
    }
}

fn too_large() -> io::Error {
    io::Error::other("the history exceeds the limit of 1 GiB or 8,000,000 lines; record a shorter run")
}
