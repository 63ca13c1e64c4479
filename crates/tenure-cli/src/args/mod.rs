//! The options that several subcommands share.
//!
//! Doc comments on subcommands and options are the `--help` text. Begin with an imperative summary, refer to the value
//! by its name, and write a default that clap does not know as `[default: ...]` at the end of the first paragraph.

use std::ffi::OsString;

use clap::{Command, FromArgMatches};

use crate::output::names::escape_for_terminal;

pub(crate) mod duration;
pub(crate) mod engine_url;
pub(crate) mod grace;
pub(crate) mod heading;
pub(crate) mod inheritance;
pub(crate) mod lock;
pub(crate) mod wait;

/// Parses arguments by the definition `command`. The error quotes only their harmless parts, since any of them may be a
/// URL with a password, or contain an escape sequence.
pub(crate) fn parse<T: FromArgMatches>(
    mut command: Command,
    arguments: impl IntoIterator<Item: Into<OsString>>,
) -> Result<T, clap::Error> {
    let arguments: Vec<OsString> = arguments.into_iter().map(Into::into).collect();
    let matches = command.try_get_matches_from_mut(&arguments).map_err(|error| {
        let printable = tenure::internals::redact::arguments(arguments).into_iter();
        let printable = printable.map(|argument| escape_for_terminal(&argument.to_string_lossy()));
        command.try_get_matches_from_mut(printable).err().unwrap_or_else(|| clap::Error::new(error.kind()))
    })?;
    T::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}
