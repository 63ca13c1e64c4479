//! The schema, as SQL: the tables, and the functions that execute batches.

/// The parts, in the order in which they are run, as one transaction.
const PARTS: [&str; 6] = [
    include_str!("tables.sql"),
    include_str!("crowd.sql"),
    include_str!("fly.sql"),
    include_str!("renew.sql"),
    include_str!("session.sql"),
    include_str!("views.sql"),
];

/// Makes the schema of this name. To run it again changes nothing.
pub(super) fn script(name: &str) -> String {
    let script = PARTS.join("\n");
    let (functions, relations) = (made(&script, true), made(&script, false));
    let script = script.replace("@FUNCTIONS@", &functions).replace("@RELATIONS@", &relations);
    script.replace("@NAME@", &literal(name)).replace("@SCHEMA@", &quoted(name))
}

/// What the script makes in the schema, as a list of texts: its functions, or all else.
fn made(script: &str, functions: bool) -> String {
    let created =
        script.lines().filter(|line| line.starts_with("create ") && !line.starts_with("create schema"));
    let created = created.filter(|line| line.contains(" function ") == functions);
    let names = created.filter_map(|line| {
        let name = line.split("@SCHEMA@.").nth(1)?;
        name.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next()
    });
    names.map(literal).collect::<Vec<_>>().join(", ")
}

fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// A name as an identifier, whatever is in it.
pub(super) fn quoted(name: &str) -> String {
    match name {
        // As people write it.
        "tenure" => name.to_owned(),
        _ => format!("\"{}\"", name.replace('"', "\"\"")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_can_be_that_of_the_schema() {
        for (name, wanted) in [("tenure", "tenure"), ("Locks", "\"Locks\""), ("a\"b", "\"a\"\"b\"")] {
            assert_eq!(quoted(name), wanted);
            let script = script(name);
            assert!(script.contains("'fly'") && script.contains("'session_tokens'"), "{script}");
            assert!(
                script.contains(&format!("create schema if not exists {wanted};")) && !script.contains('@')
            );
        }
    }
}
