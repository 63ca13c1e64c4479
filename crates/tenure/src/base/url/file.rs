//! Finds the URL in the text of a URL file, which may have comments or be written as a `.env` file.

use super::schemes::trim_value;

/// Why a file has no usable URL. The text follows the file's name in a message, and never quotes the file.
#[derive(Debug)]
pub(super) struct Problem {
    pub(super) what: String,
    pub(super) advice: &'static str,
}

/// A line that is neither empty nor a comment.
struct Line<'a> {
    number: usize,
    /// The variable to which the line assigns, if it is an assignment.
    name: Option<&'a str>,
    value: &'a str,
}

/// Returns the URL on the first line, or the value of `TENURE_URL` if the file consists of assignments.
pub(super) fn url_in(text: &str) -> Result<String, Problem> {
    let text = text.replace("\r\n", "\n");
    let lines: Vec<Line<'_>> = text.split(['\n', '\r']).zip(1..).filter_map(Line::read).collect();
    let assigned = lines.iter().rfind(|line| line.name == Some("TENURE_URL"));
    match (&lines[..], assigned) {
        ([], _) => {
            Err(Problem { what: "contains no URL".to_owned(), advice: "write the engine's URL there" })
        }
        ([first @ Line { name: None, .. }, ..], _) if has_scheme(trim_value(first.value)) => first.url(),
        (_, Some(line)) | ([line] | [line @ Line { name: None, .. }, ..], None) => line.url(),
        // A file of an application may have several URLs, and a guess could select another store on each machine.
        (_, None) => Err(Problem {
            what: "assigns several variables, but not TENURE_URL".to_owned(),
            advice: "add a line TENURE_URL=URL",
        }),
    }
}

impl<'a> Line<'a> {
    fn read((text, number): (&'a str, usize)) -> Option<Line<'a>> {
        // Editors and the clipboard leave invisible characters, and DOS tools end a file with Ctrl-Z.
        let text = text.trim_matches(|c: char| c.is_whitespace() || "\u{feff}\u{200b}\u{1a}\0".contains(c));
        if text.is_empty() || text == "---" || text.starts_with(['#', ';']) || text.starts_with("//") {
            return None;
        }
        Some(match assignment(text) {
            Some((name, value)) => Line { number, name: Some(name), value },
            None => Line { number, name: None, value: text },
        })
    }

    fn url(&self) -> Result<String, Problem> {
        let url = self.without_comment()?;
        if url.contains(['\u{fffd}', '\0']) {
            return Err(self.problem("is not UTF-8", "save it as UTF-8"));
        }
        if self.name.is_some() && (url.contains("${") || url.starts_with('$')) {
            return Err(self.problem("refers to a variable", "write its value, because nothing is expanded"));
        }
        if !has_scheme(url) {
            return Err(self.problem("has no URL", "write a URL such as redis://HOST, or TENURE_URL=URL"));
        }
        Ok(url.to_owned())
    }

    /// Removes the quotes around the value, and a comment after it.
    fn without_comment(&self) -> Result<&'a str, Problem> {
        let value = self.value;
        let mut hashes = value.match_indices('#').map(|(at, _)| value.split_at(at));
        let is_quoted = |text: &str| trim_value(text) != text.trim();
        let starts_comment = |before: &str| {
            before.ends_with(char::is_whitespace) && (is_quoted(before) || !before.starts_with(['"', '\'']))
        };
        let Some((before, comment)) = hashes.find(|(before, _)| starts_comment(before)) else {
            return Ok(trim_value(value));
        };
        let url = trim_value(before);
        // Released versions take the space as a part of the prefix or path, and would lock other names than this
        // client.
        let ends_in_name = match url.rsplit_once(['?', '&']) {
            Some((_, last)) => last.starts_with("prefix="),
            None => url.starts_with('z') && url.matches('/').count() > 2,
        };
        let may_be_password = comment.contains('@') && !url.contains('@');
        if !is_quoted(before) && (may_be_password || (ends_in_name && self.name.is_none())) {
            let advice =
                "put the comment on its own line, or write %20 for a space and %23 for a # in the URL";
            return Err(self.problem("has a # that could be a comment or a part of the URL", advice));
        }
        Ok(url)
    }

    fn problem(&self, what: &str, advice: &'static str) -> Problem {
        Problem { what: format!("{what} (line {})", self.number), advice }
    }
}

/// Splits `NAME=VALUE` as shells and `.env` files write it, or YAML's `NAME: VALUE`.
fn assignment(text: &str) -> Option<(&str, &str)> {
    let prefixes = ["export ", "set ", "$env:"];
    let text = prefixes.iter().find_map(|prefix| text.strip_prefix(prefix)).unwrap_or(text).trim_start();
    let (name, rest) = text.split_at(text.find(|c: char| !c.is_ascii_alphanumeric() && !"_.".contains(c))?);
    let value = rest.trim_start().strip_prefix('=').or_else(|| rest.strip_prefix(": "))?;
    // The name of a file may start with a space, and a comment may follow `local:`.
    let is_url = name == "sqlite" || (name == "local" && value.trim_start().starts_with('#'));
    (!name.is_empty() && !is_url).then(|| (name, value.trim_start()))
}

fn has_scheme(text: &str) -> bool {
    let is_scheme =
        |scheme: &str| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-._".contains(&byte));
    text.split_once(':').is_some_and(|(scheme, _)| !scheme.is_empty() && is_scheme(scheme))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_is_found_as_people_save_it() {
        for text in [
            "# production\n\nredis://h:1\n",
            "; note\rredis://h:1\rmemory:",
            "redis://h:1 # prod",
            "'redis://h:1'\t# ask ops@example.com, don't change",
            "TENURE_URL=redis://h:1",
            "export TENURE_URL = \"redis://h:1\" # prod\r\n",
            "DATABASE_URL=postgres://x/y\nTENURE_URL=memory:\nTENURE_URL=redis://h:1\nDEBUG=1",
            "[locks]\nTENURE_URL=redis://h:1",
            "---\nTENURE_URL: redis://h:1",
            "REDIS_URL=redis://h:1",
            "# caf\u{fffd}\n\u{200b}redis://h:1\u{a0}\n\u{1a}",
            "redis://h:1\nTENURE_URL=memory:",
        ] {
            assert_eq!(url_in(text).unwrap(), "redis://h:1", "{text:?}");
        }
        for (text, url) in [
            ("zk://h/a#b", "zk://h/a#b"),
            ("TENURE_URL=\"zk://h/a #b\"", "zk://h/a #b"),
            ("TENURE_URL=redis://h?prefix=a # c", "redis://h?prefix=a"),
            ("sqlite:/my locks/a=b", "sqlite:/my locks/a=b"),
            ("local: # one machine", "local:"),
            ("TENURE_URL: local:", "local:"),
        ] {
            assert_eq!(url_in(text).unwrap(), url);
        }
    }

    #[test]
    fn a_file_without_a_certain_url_is_rejected_and_not_quoted() {
        for (text, part) in [
            ("# secret\n", "contains no URL"),
            ("\nsecret\nredis://h", "has no URL (line 2)"),
            ("{\"url\": \"redis://:secret@h\"}", "has no URL (line 1)"),
            ("TENURE_URL=\nA=redis://:secret@h", "has no URL (line 1)"),
            ("A=redis://:secret@h\nB=postgres://h/d", "not TENURE_URL"),
            ("TENURE_URL=redis://:${secret}@h", "refers to a variable"),
            ("redis://u:123 #secret@h", "could be a comment"),
            ("redis://h?prefix=a # secret", "could be a comment"),
            ("\nzk://h/locks # secret", "could be a comment"),
            ("r\0e\0d\0i\0s\0:\0", "is not UTF-8"),
        ] {
            let problem = url_in(text).unwrap_err();
            assert!(problem.what.contains(part) && !problem.what.contains("secret"), "{text:?}: {problem:?}");
        }
    }
}
