//! Checks the rules of the source tree that neither the compiler nor clippy covers.
//!
//! Each rule is a function that returns one message per violation.

use std::path::Path;
use std::process::Command;

use crate::process::output;

mod layers;
mod links;

/// rustfmt does not wrap comments.
const MAX_COMMENT_WIDTH: usize = 120;

/// Returns the violations of all rules.
pub(crate) fn violations(root: &Path) -> Result<Vec<String>, String> {
    let mut violations = Vec::new();
    for file in tracked_files(root)? {
        // This skips binary and deleted files.
        let Ok(text) = std::fs::read_to_string(root.join(&file)) else { continue };
        violations.extend(machine_paths(&file, &text));
        violations.extend(wide_comments(&file, &text));
        if file.ends_with(".rs") {
            violations.extend(layers::violations(&file, &text));
            violations.extend(ignored_tests(&file, &text));
        }
        if file.ends_with(".md") {
            violations.extend(links::violations(root, &file, &text));
            violations.extend(missing_in_sidebar(&file));
        }
        if file.ends_with("Cargo.toml") {
            violations.extend(missing_workspace_lints(&file, &text));
        }
    }
    Ok(violations)
}

/// Returns the files that git tracks, or would track after `git add`, relative to the root.
pub(crate) fn tracked_files(root: &Path) -> Result<Vec<String>, String> {
    let arguments = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
    let names = output(Command::new("git").args(arguments).current_dir(root))?;
    Ok(names.split_terminator('\0').map(str::to_owned).collect())
}

/// Reports every line for which `is_violation` is true.
fn report_lines(file: &str, text: &str, message: &str, is_violation: impl Fn(&str) -> bool) -> Vec<String> {
    let lines = (1..).zip(text.lines()).filter(|(_, line)| is_violation(line));
    lines.map(|(number, _)| format!("{file}:{number}: {message}")).collect()
}

fn ignored_tests(file: &str, text: &str) -> Vec<String> {
    report_lines(file, text, "a test must not be ignored", |line| line.trim_start().starts_with("#[ignore"))
}

/// Reports comments that are too wide. A table row and a single word cannot be wrapped, and fixtures must not change.
fn wide_comments(file: &str, text: &str) -> Vec<String> {
    let marker = match file.rsplit('.').next() {
        Some("rs") => "//",
        Some("lua" | "sql") if file.contains("/src/") => "--",
        Some("sh" | "toml") => "#",
        _ => return Vec::new(),
    };
    report_lines(file, text, &format!("a comment must be at most {MAX_COMMENT_WIDTH} columns wide"), |line| {
        let can_wrap = !line.ends_with('|') && line.split_whitespace().count() > 2;
        line.trim_start().starts_with(marker) && can_wrap && line.chars().count() > MAX_COMMENT_WIDTH
    })
}

/// Reports absolute paths into a home folder, which exist on only one machine.
fn machine_paths(file: &str, text: &str) -> Vec<String> {
    let homes = ["home", "root", "Users", "work"].map(|home| format!("/{home}/"));
    report_lines(file, text, "a path must not be specific to one machine", |line| {
        homes.iter().any(|home| has_absolute_path(line, home))
    })
}

fn has_absolute_path(line: &str, prefix: &str) -> bool {
    // After one of these characters, the prefix is in the middle of another path or of a URL.
    let continues_path = |previous: char| previous.is_alphanumeric() || "./~}_-".contains(previous);
    line.match_indices(prefix).any(|(start, _)| !line[..start].ends_with(continues_path))
}

/// mdBook silently omits a page that the table of contents does not list. Only the internals are not in the book.
fn missing_in_sidebar(file: &str) -> Option<String> {
    const SUMMARY: &str = include_str!("../../docs/SUMMARY.md");
    let page =
        file.strip_prefix("docs/").filter(|page| *page != "SUMMARY.md" && !page.starts_with("internals/"))?;
    (!SUMMARY.contains(&format!("]({page})"))).then(|| format!("docs/SUMMARY.md must list {page}"))
}

/// Every member of the workspace must inherit its lints, which include `forbid(unsafe_code)`.
fn missing_workspace_lints(file: &str, text: &str) -> Option<String> {
    let is_member = text.contains("[package]") && !text.contains("\n[workspace]\n");
    if is_member && !text.contains("[lints]\nworkspace = true") {
        return Some(format!("{file}: [lints] must contain `workspace = true`"));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ignored_test_is_reported() {
        let found = ignored_tests("a.rs", "#[test]\n    #[ignore = \"slow\"]\n// #[ignore]\n");
        assert_eq!(found, ["a.rs:2: a test must not be ignored"]);
    }

    #[test]
    fn a_wide_comment_is_reported_unless_it_is_a_table_row() {
        let words = "word ".repeat(30);
        let text = format!("// {words}\n/// | {words}|\n// short words\nlet text = \"{words}\";\n");
        assert_eq!(wide_comments("a.rs", &text), ["a.rs:1: a comment must be at most 120 columns wide"]);
    }

    #[test]
    fn a_path_into_a_home_folder_is_reported() {
        assert_eq!(machine_paths("a.md", &format!("see /{}/x", "home")).len(), 1);
        assert_eq!(machine_paths("a.md", &format!("/{}/x", "home")).len(), 1);
        assert!(machine_paths("a.md", "https://host.example/work/x and $HOME/work/x").is_empty());
    }

    #[test]
    fn a_page_that_the_sidebar_lacks_is_reported() {
        assert!(missing_in_sidebar("docs/guides/new.md").is_some());
        assert!(missing_in_sidebar("docs/guides/rust.md").is_none());
        assert!(missing_in_sidebar("docs/internals/new.md").is_none());
    }

    #[test]
    fn a_member_without_the_workspace_lints_is_reported() {
        assert!(missing_workspace_lints("Cargo.toml", "[package]\nname = \"a\"\n").is_some());
        assert!(missing_workspace_lints("Cargo.toml", "[package]\n[lints]\nworkspace = true\n").is_none());
    }
}
