//! Keeps the library's earlier names out of the workspace, where clippy cannot do so.

use std::path::Path;

use super::report_lines;

const COMPAT_MODULE: &str = "crates/tenure/src/compat.rs";

/// The constants and the aliases. Clippy can ban only functions, and types under all their names.
const NAMES: [&str; 7] =
    ["Claim", "DEFAULT_TERM", "Doubt", "MAX_OFFICE_VALUE_BYTES", "Office", "Promises", "Stake"];

/// A released variant, which cannot get another name.
const PUBLIC_VARIANT: &str = "Guise::Office";

/// The files that define and export those names, and the one that defines [`PUBLIC_VARIANT`].
const ALLOWED_FILES: [&str; 4] = [
    "crates/tenure-testkit/src/guise.rs",
    COMPAT_MODULE,
    "crates/tenure/src/engine.rs",
    "crates/tenure/src/lib.rs",
];

/// Returns the uses of the [`NAMES`] in one Rust file.
pub(super) fn violations(file: &str, text: &str) -> Vec<String> {
    if !file.starts_with("crates/") || ALLOWED_FILES.contains(&file) {
        return Vec::new();
    }
    report_lines(file, text, &format!("this name is obsolete; {COMPAT_MODULE} has its replacement"), |line| {
        let line = line.replace(PUBLIC_VARIANT, "");
        let mut words = line.split(|character: char| !character.is_alphanumeric() && character != '_');
        !line.contains("#[doc(alias") && words.any(|word| NAMES.contains(&word))
    })
}

/// Returns the earlier functions that `clippy.toml` does not ban.
pub(super) fn missing_bans(root: &Path) -> Result<Vec<String>, String> {
    let read =
        |file: &str| std::fs::read_to_string(root.join(file)).map_err(|error| format!("{file}: {error}"));
    Ok(unbanned(&read(COMPAT_MODULE)?, &read("clippy.toml")?))
}

fn unbanned(source: &str, bans: &str) -> Vec<String> {
    let functions = source.split(" fn ").skip(1).filter_map(|rest| rest.split(['(', '<']).next());
    functions
        .filter(|function| !bans.contains(&format!("::{function}\"")))
        .map(|function| format!("clippy.toml must ban {function}, because it is in {COMPAT_MODULE}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_name_is_reported_outside_the_allowed_files() {
        let text = "use tenure::Office;\n#[doc(alias = \"Office\")]\nstruct PostOffice;\n";
        assert_eq!(violations("crates/tenure-cli/src/main.rs", text).len(), 1);
        assert!(violations(COMPAT_MODULE, text).is_empty());
    }

    #[test]
    fn a_function_without_a_ban_is_reported() {
        let found =
            unbanned("pub fn look() {}\npub async fn work<T>() {}", "path = \"tenure::Tenure::look\"");
        assert!(found.len() == 1 && found[0].contains("work"), "{found:?}");
    }
}
