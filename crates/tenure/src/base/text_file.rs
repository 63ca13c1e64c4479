//! Reads small configuration files, such as a URL file or a certificate, in the encodings that editors and shells use.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The size limit, which is far above that of a bundle of all public certificate authorities.
pub(crate) const MAX_FILE_BYTES: u64 = 16 << 20;

/// Reads a file, and fails if it exceeds the size limit.
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let length = File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if length as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other("the file has more than 16 MiB"));
    }
    Ok(bytes)
}

/// Decodes UTF-8, or UTF-16 as PowerShell writes it, and strips the byte order mark.
#[must_use]
pub fn text(bytes: &[u8]) -> Option<String> {
    let decode_unit = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return Some(std::str::from_utf8(bytes).ok()?.trim_start_matches('\u{feff}').to_owned()),
    };
    let units = bytes[2..].as_chunks().0.iter().map(|pair| decode_unit(*pair));
    char::decode_utf16(units).collect::<Result<_, _>>().ok()
}
