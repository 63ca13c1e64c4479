//! Checks that no layer of the library uses a layer above it.
//!
//! The check reads paths of the form `crate::module`. It ignores comments, tests, and types that are named through the
//! crate root, such as `crate::Error`.

const LIBRARY: &str = "crates/tenure/src/";

/// Each layer, with the layers that it may use besides itself. All other modules form the public API, which may use
/// every layer.
const LAYERS: [(&str, &[&str]); 7] = [
    ("base", &[]),
    ("contract", &["base"]),
    ("policy", &["base"]),
    ("core", &["base", "contract", "policy"]),
    ("engine_common", &["base", "contract"]),
    ("engine", &["base", "contract", "engine_common"]),
    ("registry", &["base", "contract", "engine_common", "engine"]),
];

/// Returns the forbidden uses in one Rust file.
pub(super) fn violations(file: &str, text: &str) -> Vec<String> {
    let Some(module) = top_level_module(file) else { return Vec::new() };
    let Some((layer, lower_layers)) = LAYERS.into_iter().find(|(layer, _)| *layer == module) else {
        return Vec::new();
    };
    let mut violations = Vec::new();
    for (number, line) in (1..).zip(without_unit_tests(text).lines()) {
        let code = line.split("//").next().unwrap_or_default();
        // A list could hide a module from this check.
        if code.contains("crate::{") {
            violations.push(format!("{file}:{number}: each module must have its own `use crate::` line"));
        }
        for used in used_modules(code) {
            if used != layer && !lower_layers.contains(&used) {
                violations.push(format!("{file}:{number}: the layer {layer} must not use crate::{used}"));
            }
        }
    }
    violations
}

/// Returns the top-level module to which a file of the library belongs, or `None` for tests and other crates.
fn top_level_module(file: &str) -> Option<&str> {
    if file.ends_with("/tests.rs") || file.contains("/tests/") {
        return None;
    }
    // The files at the root, such as `engine.rs`, belong to the public API.
    file.strip_prefix(LIBRARY)?.split_once('/').map(|(folder, _)| folder)
}

/// Removes the module of unit tests, which is always the last item of its file.
fn without_unit_tests(text: &str) -> &str {
    text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default()
}

fn used_modules(code: &str) -> impl Iterator<Item = &str> {
    let ends_name = |character: char| !character.is_alphanumeric() && character != '_';
    code.split("crate::")
        .skip(1)
        .filter_map(move |path| path.split(ends_name).next())
        .filter(|name| name.starts_with(char::is_lowercase))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(file: &str, text: &str) -> usize {
        violations(&format!("{LIBRARY}{file}"), text).len()
    }

    #[test]
    fn a_layer_must_not_use_a_higher_one() {
        let text = "use crate::core::hold;\nuse crate::base::key::Key;\n";
        for lower in ["contract/mod.rs", "engine/x.rs", "policy/mod.rs", "base/key.rs"] {
            assert_eq!(count(lower, text), 1, "{lower}");
        }
        for allowed in ["core/x.rs", "primitives/lock.rs", "engine/x/tests.rs"] {
            assert_eq!(count(allowed, text), 0, "{allowed}");
        }
        assert_eq!(count("core/x.rs", "use crate::client::Tenure;\nuse crate::lease::Lease;\n"), 2);
        assert_eq!(count("engine/x.rs", "use crate::registry::find;\n"), 1);
        assert_eq!(count("core/x.rs", "use crate::engine::redis;\n"), 1);
        assert_eq!(count("engine/x.rs", "use crate::policy::PolicyState;\n"), 1);
        assert_eq!(count("engine/x.rs", "use crate::{core, time};\n"), 1);
    }

    #[test]
    fn comments_and_unit_tests_may_name_any_layer() {
        let text = "/// See [`crate::client`].\n#[cfg(test)]\nmod tests { use crate::client::Tenure; }\n";
        assert_eq!(count("base/key.rs", text), 0);
    }

    #[test]
    fn every_layer_exists() {
        for (layer, _) in LAYERS {
            assert!(crate::root().join(LIBRARY).join(layer).is_dir(), "{layer}");
        }
    }
}
