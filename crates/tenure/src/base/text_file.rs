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
///
/// Invalid bytes become U+FFFD, because a comment may be in any encoding. The caller must reject that character in
/// every value that it uses.
#[must_use]
pub fn text(bytes: &[u8]) -> String {
    let (text, _encoding, _had_errors) = encoding_rs::UTF_8.decode(bytes);
    text.into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_byte_order_mark_selects_the_encoding_and_invalid_bytes_stay_visible() {
        for (bytes, expected) in [
            (&b"\xc3\xa9"[..], "é"),
            (b"\xef\xbb\xbf\xc3\xa9", "é"),
            (b"\xff\xfe\xe9\0", "é"),
            (b"\xfe\xff\0\xe9", "é"),
            (b"a\xe9", "a\u{fffd}"),
            (b"\xff\xfea\0b", "a\u{fffd}"),
            (b"\xff\xfe\0\xd8a\0", "\u{fffd}a"),
        ] {
            assert_eq!(text(bytes), expected, "{bytes:?}");
        }
    }
}
