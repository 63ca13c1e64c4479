//! Checks that every engine has all the parts that docs/internals/adding-an-engine.md lists.
//!
//! The table of URL schemes in the documentation of `tenure::connect` defines which engines exist.

use std::path::Path;

const SCHEME_TABLE: &str = "crates/tenure/src/client/connect.rs";
const REGISTRY: &str = "crates/tenure/src/registry/mod.rs";
const SCHEMES: &str = "crates/tenure/src/base/url/schemes.rs";
const MANIFEST: &str = "crates/tenure/Cargo.toml";
const CONTENDERS: &str = "crates/tenure-testkit/tests/contenders/mod.rs";
const TESTKIT: &str = "crates/tenure-testkit";
const README: &str = "README.md";

/// The sections of every engine's page, in this order. Its internals belong in `docs/internals/`.
const HEADINGS: [&str; 5] =
    ["## Example", "## Requirements", "## Guarantees", "## Options", "## Failure modes"];

/// Returns the missing parts of all engines.
pub(super) fn violations(root: &Path) -> Result<Vec<String>, String> {
    let source = std::fs::read_to_string(root.join(SCHEME_TABLE));
    let engines = parse_scheme_table(&source.map_err(|error| format!("{SCHEME_TABLE}: {error}"))?);
    if engines.is_empty() {
        return Err(format!("{SCHEME_TABLE}: the table of URL schemes was not found"));
    }
    Ok(engines.iter().flat_map(|engine| engine.missing_parts(root)).collect())
}

/// Checks the headings of a Markdown file if it is an engine's page.
pub(super) fn wrong_headings(file: &str, text: &str) -> Option<String> {
    let headings = text.lines().filter(|line| line.starts_with("## "));
    if file.starts_with("docs/engines/") && !headings.eq(HEADINGS) {
        return Some(format!("{file}: an engine's page must have exactly these sections: {HEADINGS:?}"));
    }
    None
}

/// One row of the table of URL schemes.
#[derive(Debug, PartialEq, Eq)]
struct Engine {
    name: String,
    schemes: Vec<String>,
    home: Home,
}

/// Where an engine's code is, and how a program gets it.
#[derive(Debug, PartialEq, Eq)]
enum Home {
    /// In every build of the library.
    Always,
    /// Behind the library's feature of the same name.
    Feature,
    /// In the crate `tenure-NAME`, which registers its scheme.
    Crate,
}

impl Engine {
    /// Parses `URL forms | description | feature |`.
    fn parse(row: &str) -> Option<Engine> {
        let mut cells = row.split('|');
        let schemes: Vec<String> = code_spans(cells.next()?)
            .filter_map(|url| url.split_once(':').map(|(scheme, _)| scheme.to_owned()))
            .collect();
        let (name, home) = match cells.nth(1).and_then(|cell| code_spans(cell).next()) {
            None => (schemes.first()?.as_str(), Home::Always),
            Some(span) => {
                span.strip_prefix("tenure-").map_or((span, Home::Feature), |name| (name, Home::Crate))
            }
        };
        Some(Engine { name: name.to_owned(), schemes, home })
    }

    fn missing_parts(&self, root: &Path) -> Vec<String> {
        let name = &self.name;
        let read = |file: &str| std::fs::read_to_string(root.join(file)).unwrap_or_default();
        let page = format!("docs/engines/{name}.md");
        let module = format!("crates/tenure/src/engine/{name}");
        let mut required_texts = vec![(README.to_owned(), page.clone())];
        // One file of each list must exist.
        let mut required_files = vec![vec![page]];
        if self.home == Home::Crate {
            required_files.push(vec![format!("crates/tenure-{name}/src/lib.rs")]);
        } else {
            required_files.push(vec![format!("{module}.rs"), format!("{module}/mod.rs")]);
            // A row that is written out names the engine's URLs, as the macros do.
            if !read(REGISTRY).contains(&format!("engine::{name}::URLS")) {
                required_texts.push((REGISTRY.to_owned(), format!("row!({name})")));
            }
        }
        if self.home == Home::Feature {
            required_texts.push((MANIFEST.to_owned(), format!("\n{name} = [")));
        }
        if self.home != Home::Always {
            // The library knows each scheme, for the error in a build without its engine.
            required_texts
                .extend(self.schemes.iter().map(|scheme| (SCHEMES.to_owned(), format!("\"{scheme}\""))));
        }
        // An engine whose server only the nightly run installs has its own target for the suite, with its harness.
        let package =
            if self.home == Home::Crate { format!("crates/tenure-{name}") } else { TESTKIT.to_owned() };
        if !read(&format!("{package}/Cargo.toml")).contains(&format!("name = \"suite_{name}\"")) {
            required_texts.push((CONTENDERS.to_owned(), format!("name: \"{name}\"")));
            required_files.push(vec![format!("{TESTKIT}/src/harness/{name}.rs")]);
        }

        let missing_texts = (required_texts.iter())
            .filter(|(file, text)| !read(file).contains(text))
            .map(|(file, text)| format!("engine {name}: {file} must contain `{}`", text.trim()));
        let missing_files = (required_files.iter())
            .filter(|files| !files.iter().any(|file| root.join(file).is_file()))
            .map(|files| format!("engine {name}: {} must exist", files.join(" or ")));
        missing_texts.chain(missing_files).collect()
    }
}

fn parse_scheme_table(source: &str) -> Vec<Engine> {
    let rows = source.lines().filter_map(|line| line.strip_prefix("/// |"));
    let from_header = rows.skip_while(|row| !row.to_lowercase().contains("| feature |"));
    // The header and the separator precede the engines.
    from_header.skip(2).filter_map(Engine::parse).collect()
}

/// Returns the texts between backticks.
fn code_spans(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_of_schemes_is_parsed() {
        let source = "/// | URL | engine | feature |\n/// | --- | --- | --- |\n\
                      /// | `memory:` | this client | always enabled |\n\
                      /// | `zk://` `zks://[user@]h[?x]` | an ensemble | `zookeeper` |\n\
                      /// | `kubernetes:` | Leases | the crate `tenure-kubernetes` |\n";
        let expected = [
            Engine { name: "memory".into(), schemes: vec!["memory".into()], home: Home::Always },
            Engine {
                name: "zookeeper".into(),
                schemes: vec!["zk".into(), "zks".into()],
                home: Home::Feature,
            },
            Engine { name: "kubernetes".into(), schemes: vec!["kubernetes".into()], home: Home::Crate },
        ];
        assert_eq!(parse_scheme_table(source), expected);
    }

    #[test]
    fn every_missing_part_is_reported() {
        let engine = Engine::parse(" `absent://` | a store | `absent` |").unwrap();
        let missing = engine.missing_parts(&crate::root());
        assert_eq!(missing.len(), 8, "{missing:#?}");
        let engine = Engine::parse(" `absent://` | a store | the crate `tenure-absent` |").unwrap();
        let missing = engine.missing_parts(&crate::root());
        assert_eq!(missing.len(), 6, "{missing:#?}");
    }

    #[test]
    fn a_page_must_have_all_headings_in_order() {
        assert_eq!(wrong_headings("docs/engines/x.md", &HEADINGS.join("\n")), None);
        assert!(wrong_headings("docs/engines/x.md", &HEADINGS[1..].join("\n")).is_some());
        let with_internals = format!("{}\n## Internals", HEADINGS.join("\n"));
        assert!(wrong_headings("docs/engines/x.md", &with_internals).is_some());
        assert_eq!(wrong_headings("docs/x.md", ""), None);
    }
}
