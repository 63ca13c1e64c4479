//! Reads one kubeconfig file with the meaning that it has for `kubectl`.
//!
//! Go cannot tell an empty string from an absent one, so generated files often have empty fields. `kube` takes them for
//! values. Its own reader also resolves an empty path to the file's folder, after which it cannot be recognized.

use std::path::{MAIN_SEPARATOR, Path};

use kube::config::Kubeconfig;
use serde_json::{Value, json};
use tenure::Result;

use crate::failure::{invalid, of_kubeconfig};

const PATH_FIELDS: [&str; 4] = ["certificate-authority", "client-certificate", "client-key", "tokenFile"];
const BASE64_FIELDS: [&str; 3] = ["certificate-authority-data", "client-certificate-data", "client-key-data"];

pub(crate) fn read(path: &Path) -> Result<Kubeconfig> {
    let bytes = std::fs::read(path).map_err(|error| {
        invalid(format!("the file {path:?} cannot be read: {error}")).advice("name a readable kubeconfig")
    })?;
    let malformed = || invalid(format!("the file {path:?} is not a valid kubeconfig"));
    let text = tenure::internals::decode_text(&bytes);
    if text.contains(char::REPLACEMENT_CHARACTER) {
        return Err(malformed().advice("save it as UTF-8"));
    }
    let parsed = Kubeconfig::from_yaml(&text).map_err(|error| of_kubeconfig(&error, Some(path)))?;

    // In JSON, all fields can be treated alike, including those that `kube` keeps secret.
    let mut file = json!(parsed);
    let folder = path.parent().unwrap_or(path);
    normalize(&mut file, folder);
    for (list, section) in [("clusters", "cluster"), ("users", "user")] {
        for entry in file[list].as_array_mut().into_iter().flatten() {
            normalize(&mut entry[section], folder);
        }
    }
    serde_json::from_value(file).map_err(|_| malformed())
}

/// Removes a section's empty fields, resolves its paths, and joins the lines of its base64.
fn normalize(section: &mut Value, folder: &Path) {
    let resolve = |path: &str| folder.join(path).to_string_lossy().into_owned();
    // A bare name is looked up in `PATH`.
    if let Some(Value::String(command)) = section.pointer_mut("/exec/command")
        && command.contains(MAIN_SEPARATOR)
    {
        *command = resolve(command);
    }
    let Some(fields) = section.as_object_mut() else { return };
    fields.retain(|_, value| value.as_str() != Some(""));
    for (name, value) in fields {
        let Value::String(text) = value else { continue };
        if PATH_FIELDS.contains(&name.as_str()) {
            *text = resolve(text);
        } else if BASE64_FIELDS.contains(&name.as_str()) {
            *text = text.replace(['\r', '\n'], "");
        }
    }
}
