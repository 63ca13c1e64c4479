//! Inspects the command's file, to predict or explain why the kernel cannot execute it.

use std::env;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};

use rustix::fs::Access;

use crate::output::names::quoted;
use crate::platform;

/// How many bytes of a file the kernel reads to find its shebang.
const MAX_SHEBANG_BYTES: u64 = 256;
/// The commands and keywords that exist only inside a shell.
const SHELL_WORDS: [&str; 24] = [
    ".", ":", "alias", "case", "cd", "command", "declare", "eval", "exec", "exit", "export", "for", "if",
    "popd", "pushd", "read", "set", "source", "trap", "ulimit", "umask", "unset", "until", "while",
];
/// The characters that show that a name was meant for a shell to interpret.
const SHELL_SYNTAX: &[char] = &[' ', '\t', '\n', '=', ';', '&', '|', '<', '>', '$', '`'];

/// The shells that reject an option with a carriage return in it. zsh and Python ignore that character.
const STRICT_SHELLS: [&str; 3] = ["sh", "bash", "dash"];
/// The interpreters, without their versions, whose scripts a shell cannot run.
const OTHER_LANGUAGES: [&str; 6] = ["python", "pypy", "perl", "ruby", "node", "php"];
const BLANKS: [char; 2] = [' ', '\t'];
const WINDOWS_LINE_ENDING: &str =
    "its shebang has a Windows line ending; convert the file to Unix line endings";

/// Locates a program, either by its path or in the directories of `PATH`.
fn locate(program: &OsStr) -> Option<PathBuf> {
    if program.as_encoded_bytes().contains(&b'/') {
        return Some(program.into());
    }
    let directories = env::var_os("PATH")?;
    env::split_paths(&directories).map(|directory| directory.join(program)).find(|path| path.is_file())
}

/// Returns the program's file if it looks like text, which a shell can run as a script.
pub(super) fn as_script(program: &OsStr) -> Option<PathBuf> {
    let file = locate(program)?;
    let mut head = Vec::new();
    File::open(&file).ok()?.take(MAX_SHEBANG_BYTES).read_to_end(&mut head).ok()?;
    (!head.contains(&0)).then_some(file)
}

/// Checks that a program exists and is executable, without starting it.
///
/// This includes the mistakes in a shebang with which a process still starts, such as a missing interpreter behind
/// `env`. Their failure would look like that of the script itself.
pub(crate) fn check(program: &OsStr) -> io::Result<()> {
    check_access(program)?;
    locate(program).and_then(|file| first_line(&file)).map_or(Ok(()), |line| check_first_line(&line))
}

fn check_first_line(line: &str) -> io::Result<()> {
    // The kernel sees no shebang behind a byte order mark, so the file is passed to `sh`. That suits a shell script.
    if line.strip_prefix('\u{feff}').and_then(shebang_in).is_some_and(names_other_language) {
        return Err(io::Error::other(
            "a byte order mark hides its shebang; save the file as UTF-8 without one",
        ));
    }
    let Some(shebang) = shebang_in(line) else { return Ok(()) };
    if let Some((program, argument)) = shebang.split_once(BLANKS)
        && STRICT_SHELLS.contains(&file_name(program))
        && argument.ends_with('\r')
    {
        return Err(io::Error::other(WINDOWS_LINE_ENDING));
    }
    started_by_env(shebang).map_or(Ok(()), |name| check_access(OsStr::new(name)))
}

fn names_other_language(shebang: &str) -> bool {
    let mut programs = shebang.split_ascii_whitespace().map(file_name);
    programs.find(|name| *name != "env" && !name.starts_with('-')).is_some_and(|name| {
        OTHER_LANGUAGES.contains(&name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.'))
    })
}

fn file_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

fn check_access(program: &OsStr) -> io::Result<()> {
    let program = Path::new(program);
    let check_file = |path: &Path| Ok(rustix::fs::access(path, Access::EXEC_OK)?);
    if program.components().count() > 1 {
        return check_file(program);
    }
    let Some(directories) = env::var_os("PATH") else {
        // The C library then searches its own default directories, so only the start can tell.
        return Ok(());
    };
    let mut candidates = env::split_paths(&directories).map(|directory| check_file(&directory.join(program)));
    candidates.find(io::Result::is_ok).unwrap_or_else(|| Err(io::ErrorKind::NotFound.into()))
}

/// Returns the name that `env` will look for, if the shebang starts `env` and that name is certain.
///
/// Linux passes the rest of the line as one argument, including any spaces and a carriage return. Only `-S` splits it.
fn started_by_env(shebang: &str) -> Option<&str> {
    let (program, argument) = shebang.split_once(BLANKS)?;
    let argument = argument.trim_matches(BLANKS);
    let name = match argument.strip_prefix("-S").or_else(|| argument.strip_prefix("--split-string=")) {
        Some(words) => first_command(words)?,
        None if platform::SPLITS_SHEBANG => first_command(argument)?,
        None => argument,
    };
    let is_name = !name.is_empty() && !name.starts_with('-') && !name.contains('=');
    (matches!(program, "/usr/bin/env" | "/bin/env") && is_name).then_some(name)
}

/// Returns the first word of `env -S` that assigns no variable, unless quoting, expansion or a new `PATH` affects it.
fn first_command(words: &str) -> Option<&str> {
    for word in words.split_ascii_whitespace() {
        if word.starts_with("PATH=") || word.starts_with('-') || word.contains(['"', '\'', '\\', '$', '#']) {
            return None;
        }
        if !word.contains('=') {
            return Some(word);
        }
    }
    None
}

/// Says why a program could not be started, and what to do about it.
pub(super) fn explain(program: &OsStr, error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::NotFound
        && let Some(reason) = missing_interpreter(program)
    {
        return reason;
    }
    let name = program.to_string_lossy();
    let is_for_a_shell = SHELL_WORDS.contains(&&*name) || name.contains(SHELL_SYNTAX);
    if is_for_a_shell && !locate(program).is_some_and(|file| file.is_file()) {
        return format!("{error}; tenure does not use a shell, so write shell code as -- sh -c '...'");
    }
    error.to_string()
}

/// Explains a "not found" error for a file that exists: the interpreter in its shebang is missing.
fn missing_interpreter(program: &OsStr) -> Option<String> {
    let line = first_line(&locate(program)?)?;
    let shebang = shebang_in(&line)?;
    let sought = started_by_env(shebang);
    let name = sought.unwrap_or(shebang).split_ascii_whitespace().next()?;
    if check_access(OsStr::new(name)).is_ok() {
        if shebang.ends_with('\r') {
            return Some(WINDOWS_LINE_ENDING.to_owned());
        }
        if let Some(sought) = sought.filter(|sought| sought.contains(BLANKS)) {
            return Some(format!(
                "env looks for one program named {}; write env -S in the shebang",
                quoted(sought)
            ));
        }
    }
    Some(format!("its interpreter {} was not found", quoted(name)))
}

fn first_line(file: &Path) -> Option<String> {
    let mut line = Vec::new();
    BufReader::new(File::open(file).ok()?.take(MAX_SHEBANG_BYTES)).read_until(b'\n', &mut line).ok()?;
    String::from_utf8(line).ok()
}

fn shebang_in(line: &str) -> Option<&str> {
    Some(line.strip_prefix("#!")?.trim_start().trim_end_matches('\n'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shebang_that_cannot_work_is_rejected() {
        for line in [
            "#!/usr/bin/env -S nopython -u\n",
            "#!/usr/bin/env -S A=1 nopython\n",
            "#!/usr/bin/env sh -e\n",
            "#!/bin/bash -e\r\n",
            "\u{feff}#!/usr/bin/python3\n",
            "\u{feff}#!/usr/bin/env python3.12\r\n",
        ] {
            assert!(check_first_line(line).is_err(), "{line:?}");
        }
    }

    #[test]
    fn a_shebang_that_may_work_is_accepted() {
        for line in [
            "#!/usr/bin/env -S sh -e\n",
            "#!/usr/bin/env -S PATH=/opt/bin nopython\n",
            "#!/usr/bin/env -S ${HOME}/nopython\n",
            "#!/usr/bin/env -S -u NAME sh\n",
            "#!/usr/bin/env sh \n",
            "#!/bin/bash -e\n",
            "#!/usr/bin/python3 -u\r\n",
            "\u{feff}#!/bin/sh\n",
            "\u{feff}#!/usr/bin/env bash\n",
        ] {
            assert!(check_first_line(line).is_ok(), "{line:?}");
        }
    }
}
