//! Proposes a key for a job that has none.

use std::collections::HashSet;
use std::path::Path;

const MAX_NAME_CHARS: usize = 40;

/// Names a command after the last program of its list, or after the script that this program runs. No other argument is
/// used, because it could be a secret.
pub(super) fn name_for(command: &str) -> String {
    let unredirected = command.split(['|', '>', '<']).next().unwrap_or_default();
    let last =
        unredirected.rsplit(['&', ';']).find(|part| part.contains(char::is_alphabetic)).unwrap_or_default();
    let mut words = last.split_whitespace().skip_while(|word| word.contains('='));
    let program = words.next();
    let script = words.next().filter(|word| is_plain_path(word) && Path::new(word).extension().is_some());
    let word = script.or(program).unwrap_or_default().trim_matches(['"', '\'', '(', ')']);
    let name = Path::new(word).file_stem().unwrap_or_default().to_string_lossy();
    if name.starts_with(char::is_alphanumeric) && is_plain_path(&name) {
        name.chars().take(MAX_NAME_CHARS).collect()
    } else {
        "job".to_owned()
    }
}

fn is_plain_path(word: &str) -> bool {
    !word.starts_with('-')
        && word.chars().all(|character| character.is_alphanumeric() || "/._-~".contains(character))
}

/// Numbers a name if it is taken, and takes the result.
pub(super) fn unique(name: &str, taken: &mut HashSet<String>) -> String {
    let mut key = name.to_owned();
    let mut number = 1;
    while !taken.insert(key.clone()) {
        number += 1;
        key = format!("{name}-{number}");
    }
    key
}
