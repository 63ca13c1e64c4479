//! Formats keys and host names so that they are safe to show on a terminal and to paste into a shell.

pub(crate) use tenure::internals::{escape_controls, quoted};

/// Whether a character controls a terminal, or changes the direction of the text around it.
pub(crate) fn is_control(character: char) -> bool {
    character.is_control() || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Like [`escape_controls`], for a whole message. Quotes, backslashes and line breaks stay as they are.
pub(crate) fn escape_for_terminal(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_control(character) && character != '\n' {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Escapes the value of a label in the text format of Prometheus.
pub(crate) fn metric_label(value: &str) -> String {
    value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

/// Quotes a name, unless a shell would accept it without quotes.
pub(crate) fn quoted_if_needed(key: &str) -> String {
    let is_plain = |character: char| character.is_alphanumeric() || "/_-.:@%+=,".contains(character);
    if key.chars().all(is_plain) { key.to_owned() } else { quoted(key) }
}

/// Escapes text for an HTML or SVG element.
pub(crate) fn escape_markup(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combining_marks_are_printed_unless_they_would_combine_with_the_quote() {
        for key in ["नमस्ते", "e\u{301}", "ที่นี่", "שָׁלוֹם"] {
            assert_eq!(quoted(key), format!("\"{key}\""));
            assert!(quoted(&format!("{key}\u{202e}")).contains(key));
            assert_eq!(escape_controls(&format!("{key}\u{202e}\n")), format!("{key}\\u{{202e}}\\n"));
        }
        assert_eq!(quoted("a\u{200d}\u{3164}"), "$'a\\u200d\\u3164'");
        assert_eq!(quoted("\u{301}e"), "$'\\u0301e'");
    }

    #[test]
    fn a_plain_word_needs_no_quotes() {
        assert_eq!(
            (quoted_if_needed("a/b"), quoted_if_needed("o'brien")),
            ("a/b".to_owned(), "\"o'brien\"".to_owned())
        );
    }
}
