//! The options that several subcommands share.
//!
//! Doc comments on subcommands and options are the `--help` text. Begin with an imperative summary, refer to the value
//! by its name, and write a default that clap does not know as `[default: ...]` at the end of the first paragraph.

use std::ffi::OsString;

use clap::Parser;

pub(crate) mod duration;
pub(crate) mod engine_url;
pub(crate) mod grace;
pub(crate) mod heading;
pub(crate) mod lock;
pub(crate) mod wait;

/// Parses arguments. The error quotes only their harmless parts, since any of them may be a URL with a password.
pub(crate) fn parse<T: Parser>(arguments: impl IntoIterator<Item: Into<OsString>>) -> Result<T, clap::Error> {
    let arguments: Vec<OsString> = arguments.into_iter().map(Into::into).collect();
    T::try_parse_from(&arguments).map_err(|error| {
        let printable = T::try_parse_from(tenure::redact::arguments(arguments)).err();
        printable.unwrap_or_else(|| clap::Error::new(error.kind()))
    })
}
