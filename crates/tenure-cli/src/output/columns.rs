//! Aligns tables and wraps text.

use unicode_width::UnicodeWidthStr as _;

/// The width of the help texts.
pub(crate) const HELP_WIDTH: usize = 80;

/// Pads the cells so that the columns line up. No line has trailing spaces.
pub(crate) fn align<const N: usize>(lines: &[[String; N]]) -> Vec<String> {
    let mut widths = [0; N];
    for line in lines {
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = (*width).max(cell.width());
        }
    }
    let padded = |line: &[String; N]| {
        let cells =
            line.iter().zip(widths).map(|(cell, width)| cell.clone() + &" ".repeat(width - cell.width()));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    lines.iter().map(padded).collect()
}

/// Wraps text to `width` characters, including the indent of each line.
pub(crate) fn wrap(text: &str, indent: &str, width: usize) -> String {
    let mut lines = Vec::new();
    let mut line = String::new();
    for word in text.split_whitespace() {
        if !line.is_empty()
            && indent.chars().count() + line.chars().count() + 1 + word.chars().count() > width
        {
            lines.push(std::mem::take(&mut line));
        }
        if !line.is_empty() {
            line.push(' ');
        }
        line.push_str(word);
    }
    lines.push(line);
    lines.iter().map(|line| format!("{indent}{line}")).collect::<Vec<_>>().join("\n")
}

/// Wraps text after a label, and indents the further lines as far as the label reaches.
pub(crate) fn hang(label: &str, text: &str, width: usize) -> String {
    let indent = " ".repeat(label.width());
    wrap(text, &indent, width).replacen(&indent, label, 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_begin_at_the_same_place() {
        let lines = [["a", "bb", ""], ["äöü", "c", "d"]].map(|line| line.map(str::to_owned));
        assert_eq!(align(&lines), ["a    bb", "äöü  c   d"]);
        let wide = [["日本", "a"], ["x", "b"]].map(|line| line.map(str::to_owned));
        assert_eq!(align(&wide), ["日本  a", "x     b"]);
    }

    #[test]
    fn text_is_broken_between_words() {
        assert_eq!(wrap("one two  three four", "  ", 10), "  one two\n  three\n  four");
        assert_eq!(wrap("averylongword x", "", 5), "averylongword\nx");
        assert_eq!(hang("- ", "one two three", 10), "- one two\n  three");
    }
}
