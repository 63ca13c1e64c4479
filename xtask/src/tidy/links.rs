//! Checks that the relative links in Markdown files lead to existing files and headings.

use std::collections::HashSet;
use std::path::Path;

/// Returns the broken links of one file. `file` is relative to `root`, and `text` is its content.
pub(super) fn violations(root: &Path, file: &str, text: &str) -> Vec<String> {
    let path = root.join(file);
    let folder = path.parent().unwrap_or(root);
    let mut violations = Vec::new();
    for (number, line) in prose_lines(text) {
        for target in link_targets(line) {
            if let Err(reason) = check_link(folder, text, target) {
                violations.push(format!("{file}:{number}: the link to {target} is broken: {reason}"));
            }
        }
    }
    violations
}

/// Checks one link of the page `own_text`, which is in `folder`. External URLs are not checked.
fn check_link(folder: &Path, own_text: &str, target: &str) -> Result<(), &'static str> {
    if target.contains(':') {
        return Ok(());
    }
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    if !folder.join(path).exists() {
        return Err("the file does not exist");
    }
    if anchor.is_empty() {
        return Ok(());
    }
    let known_anchors = if path.is_empty() {
        anchors(own_text)
    } else if path.ends_with(".md") {
        anchors(&std::fs::read_to_string(folder.join(path)).map_err(|_| "the file cannot be read")?)
    } else {
        // An anchor in another kind of file, such as `#L10`, is not a heading.
        return Ok(());
    };
    if known_anchors.contains(anchor) { Ok(()) } else { Err("the page has no such heading") }
}

/// Returns the lines outside fenced code blocks, with their line numbers.
fn prose_lines(text: &str) -> Vec<(usize, &str)> {
    let mut lines = Vec::new();
    let mut in_code_block = false;
    for (number, line) in (1..).zip(text.lines()) {
        if line.trim_start().starts_with("```") {
            in_code_block = !in_code_block;
        } else if !in_code_block {
            lines.push((number, line));
        }
    }
    lines
}

/// Returns the target of each `[text](target)` in a line.
fn link_targets(line: &str) -> impl Iterator<Item = &str> {
    line.split("](").skip(1).filter_map(|rest| rest.split([')', ' ']).next())
}

/// Returns the anchors that GitHub generates for the headings of a page. Repeated headings get the suffixes `-1`, `-2`
/// and so on.
fn anchors(text: &str) -> HashSet<String> {
    let mut anchors = HashSet::new();
    for (_, line) in prose_lines(text) {
        let Some(title) = heading_title(line) else { continue };
        let slug = slug(title);
        let mut anchor = slug.clone();
        let mut repetitions = 0;
        while anchors.contains(&anchor) {
            repetitions += 1;
            anchor = format!("{slug}-{repetitions}");
        }
        anchors.insert(anchor);
    }
    anchors
}

fn heading_title(line: &str) -> Option<&str> {
    line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' ').map(str::trim)
}

/// Converts a title to lower case, removes punctuation other than `-` and `_`, and replaces each space with `-`.
fn slug(title: &str) -> String {
    let is_kept = |character: &char| character.is_alphanumeric() || matches!(character, ' ' | '-' | '_');
    title.to_lowercase().chars().filter(is_kept).collect::<String>().replace(' ', "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> Vec<String> {
        violations(&crate::root(), "docs/page.md", text)
    }

    #[test]
    fn a_link_to_a_missing_file_is_reported() {
        let found =
            check("[a](../Cargo.toml) [b](none.md) [c](https://x.example/#d) ![e](../Cargo.toml \"title\")");
        assert_eq!(found, ["docs/page.md:1: the link to none.md is broken: the file does not exist"]);
    }

    #[test]
    fn a_link_to_a_missing_heading_is_reported() {
        assert!(check("# Own heading\n[a](#own-heading) [b](../CHANGELOG.md#changelog)").is_empty());
        assert_eq!(check("# Own heading\n[a](#other-heading)").len(), 1);
        assert_eq!(check("# Own heading\n[b](../CHANGELOG.md#own-heading)").len(), 1);
    }

    #[test]
    fn code_blocks_contain_neither_links_nor_headings() {
        assert!(check("```rust\nhandlers[0](request);\n```").is_empty());
        assert_eq!(check("```sh\n# comment\n```\n[a](#comment)").len(), 1);
    }

    #[test]
    fn anchors_follow_the_rules_of_github() {
        let page =
            "# `tenure run --wait`\n## R1: The holder's TTL\n## Options\n### Options\n#hashtag\n## max_ttl\n";
        let expected = ["tenure-run---wait", "r1-the-holders-ttl", "options", "options-1", "max_ttl"];
        assert_eq!(anchors(page), expected.map(str::to_owned).into());
    }
}
