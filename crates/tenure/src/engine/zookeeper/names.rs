//! The stored format of paths: how a key maps to the directory of its lock. Other versions of Tenure and other lock
//! recipes depend on it, so it must not change.
//!
//! The directory of a lock is `<chroot>/<prefix><key>`, which is the path that other programs would use. Tenure keeps
//! no metadata in it, because Go's client fails on any child that is not a queue entry.

use super::entry::is_entry;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Key, MAX_KEY_BYTES};
use crate::base::url::parse::checked_prefix;

/// The node below which the engine keeps everything that is not a lock. No key maps to this name.
const HOME: &str = "_tenure";

/// Maps keys to paths, and paths back to keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Names {
    /// The chroot without a trailing slash, so it is empty for `/`.
    root: String,
    prefix: String,
}

impl Names {
    /// Places all paths below `chroot`, which does not have to exist yet.
    pub(super) fn below(chroot: &str) -> Result<Names> {
        let root = if chroot == "/" { "" } else { chroot };
        if !root.is_empty() && !root[1..].split('/').all(is_plain) {
            let what = "the path in the URL is not a valid ZooKeeper path";
            return Err(Error::new(ErrorKind::Invalid, what).advice("write it as in zk://host/app/locks"));
        }
        Ok(Names { root: root.to_owned(), prefix: String::new() })
    }

    pub(super) fn with_prefix(self, prefix: &str) -> Result<Names> {
        Ok(Names { prefix: checked_prefix(prefix)?, ..self })
    }

    /// The directory that contains a key's entries.
    pub(super) fn directory(&self, key: &Key) -> String {
        let mut path = self.root.clone();
        let name = format!("{}{}", self.prefix, key.as_str());
        for (index, element) in name.split('/').enumerate() {
            path.push('/');
            // No key may map to the engine's home node, or to a path below it.
            let last_char =
                if index == 0 && element == HOME { LastChar::Escape } else { LastChar::EscapeIfNeeded };
            escape(element, last_char, &mut path);
        }
        path
    }

    /// The key whose directory this is.
    pub(super) fn key(&self, directory: &str) -> Option<Key> {
        Key::new(self.prefixed_key(directory)?.strip_prefix(&self.prefix)?).ok()
    }

    /// Whether `directory` or one of its descendants may belong to a key that starts with `starts_with`.
    pub(super) fn leads_to(&self, directory: &str, starts_with: &str) -> bool {
        let wanted = format!("{}{starts_with}", self.prefix);
        // Other applications may have paths that are too long for a key, and too long to be read in one request.
        let longest = self.prefix.len() + MAX_KEY_BYTES;
        self.prefixed_key(directory).filter(|text| text.len() <= longest).is_some_and(|text| {
            text.starts_with(&wanted) || wanted.strip_prefix(&text).is_some_and(|rest| rest.starts_with('/'))
        })
    }

    /// Decodes a path into the prefix and key. Returns `None` if no key maps to this path.
    fn prefixed_key(&self, directory: &str) -> Option<String> {
        let elements = directory.strip_prefix(&self.root)?.strip_prefix('/')?;
        if elements.split('/').next() == Some(HOME) {
            return None;
        }
        let elements: Option<Vec<String>> = elements.split('/').map(unescape).collect();
        Some(elements?.join("/"))
    }

    /// The common ancestor of all lock directories.
    pub(super) fn root(&self) -> &str {
        if self.root.is_empty() { "/" } else { &self.root }
    }

    /// The home node. Its creation time is the offset of all fencing tokens, and the run records are stored below it.
    pub(super) fn home(&self) -> String {
        format!("{}/{HOME}", self.root)
    }

    /// The directory of all run records.
    pub(super) fn records_directory(&self) -> String {
        format!("{}/{HOME}/notes", self.root)
    }

    /// The path of a key's run record. The key becomes a single path element, so that no record is below another.
    pub(super) fn record(&self, key: &Key) -> String {
        let mut path = self.records_directory();
        path.push('/');
        let name = format!("{}{}", self.prefix, key.as_str());
        escape(&name, LastChar::EscapeIfNeeded, &mut path);
        path
    }

    /// The key whose run record has this name in the directory of all records.
    pub(super) fn key_of_record(&self, name: &str) -> Option<Key> {
        Key::new(unescape(name)?.strip_prefix(&self.prefix)?).ok()
    }
}

/// All ancestors of a directory except the root, from the top down, followed by the directory itself.
pub(super) fn ancestors(directory: &str) -> impl Iterator<Item = &str> {
    let ends = directory.match_indices('/').map(|(at, _)| at).skip(1).chain([directory.len()]);
    ends.map(|end| &directory[..end]).filter(|path| path.len() > 1)
}

/// Whether this is a valid path element that has no special meaning to Tenure.
fn is_plain(element: &str) -> bool {
    !["", ".", "..", "%"].contains(&element) && !element.chars().any(must_be_escaped) && !is_entry(element)
}

/// ZooKeeper rejects control characters, the private use area, and everything from U+FFF0 up. The slash and the escape
/// character itself must be escaped too.
fn must_be_escaped(c: char) -> bool {
    c == '%' || c == '/' || c.is_control() || c > '\u{ffef}' || ('\u{e000}'..='\u{f8ff}').contains(&c)
}

/// How the last character of a path element is treated. Escaping it removes any special meaning from the element.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LastChar {
    Escape,
    /// Escapes it if the element is `.` or `..`, or looks like a queue entry.
    EscapeIfNeeded,
}

/// Percent-encodes `element` as one valid path element, and appends it to `path`. An empty element becomes a single
/// `%`.
fn escape(element: &str, last_char: LastChar, path: &mut String) {
    if element.is_empty() {
        path.push('%');
    }
    let escapes_last =
        last_char == LastChar::Escape || element == "." || element == ".." || is_entry(element);
    for (offset, c) in element.char_indices() {
        let is_last = offset + c.len_utf8() == element.len();
        if must_be_escaped(c) || (is_last && escapes_last) {
            for byte in c.encode_utf8(&mut [0; 4]).bytes() {
                path.push_str(&format!("%{byte:02X}"));
            }
        } else {
            path.push(c);
        }
    }
}

/// The inverse of [`escape`]. Returns `None` unless `escape` would produce exactly this element.
fn unescape(element: &str) -> Option<String> {
    if element == "%" {
        return Some(String::new());
    }
    let text = percent_encoding::percent_decode_str(element).decode_utf8().ok()?;
    let is_escaped_home = element.len() != text.len() && text == HOME;
    let last_char = if is_escaped_home { LastChar::Escape } else { LastChar::EscapeIfNeeded };
    let mut escaped = String::new();
    escape(&text, last_char, &mut escaped);
    (escaped == element).then(|| text.into_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn names(root: &str, prefix: &str) -> Names {
        Names::below(root).unwrap().with_prefix(prefix).unwrap()
    }

    fn key(name: &str) -> Key {
        Key::new(name).unwrap()
    }

    #[test]
    fn golden_paths() {
        for (name, path) in [
            ("orders/42", "/orders/42"),
            ("a", "/a"),
            ("a b*{x}:é日本", "/a b*{x}:é日本"),
            ("/", "/%/%"),
            ("a//b/", "/a/%/b/%"),
            ("./..", "/%2E/.%2E"),
            ("100%", "/100%25"),
            ("🔒", "/%F0%9F%94%92"),
            ("a/x-lock-0000000007", "/a/x-lock-000000000%37"),
            ("_tenure", "/_tenur%65"),
            ("a/_tenure", "/a/_tenure"),
        ] {
            assert_eq!(names("", "").directory(&key(name)), path, "{name}");
            assert_eq!(names("", "").key(path), Some(key(name)), "{path}");
        }
        let names = names("/app", "x:");
        assert_eq!(names.directory(&key("a/b")), "/app/x:a/b");
        assert_eq!(names.record(&key("a/b")), "/app/_tenure/notes/x:a%2Fb");
        assert_eq!((names.root(), names.home().as_str()), ("/app", "/app/_tenure"));
        assert_eq!(names.key("/app/_tenure/notes"), None);
        assert_eq!(names.key("/app/other"), None);
        assert_eq!(names.key("/app/x:%41"), None, "it is written as A");
        assert!(names.leads_to("/app/x:a", "a/b") && names.leads_to("/app/x:a/b/c", "a/b"));
        assert!(!names.leads_to("/app/x:ab", "a/b") && !names.leads_to("/app/_tenure", ""));
    }

    #[test]
    fn ancestors_are_listed_from_the_top() {
        assert_eq!(ancestors("/a/b/c").collect::<Vec<_>>(), ["/a", "/a/b", "/a/b/c"]);
        assert_eq!(ancestors("/a").collect::<Vec<_>>(), ["/a"]);
        assert_eq!(ancestors("/").count(), 0);
    }

    proptest! {
        #[test]
        fn every_key_has_a_unique_valid_path(a in "[a%/.0-9:é🔒\u{e000}]{1,12}", b in "[a%/.lock0-]{1,24}") {
            let names = names("/r", "");
            for name in [&a, &b] {
                let path = names.directory(&key(name));
                prop_assert_eq!(names.key(&path), Some(key(name)));
                for element in path[1..].split('/') {
                    let legal = !["", ".", ".."].contains(&element) && !is_entry(element);
                    prop_assert!(legal && !element.chars().any(|c| c != '%' && must_be_escaped(c)), "{path}");
                }
            }
            prop_assert_eq!(a == b, names.directory(&key(&a)) == names.directory(&key(&b)));
            prop_assert_eq!(a == b, names.record(&key(&a)) == names.record(&key(&b)));
        }
    }
}
