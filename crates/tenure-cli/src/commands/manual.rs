//! `tenure completions` and `tenure man`, which are generated from the same definitions as `--help`.

use std::path::PathBuf;

use clap::{Args, CommandFactory};
use clap_complete::Shell;

use super::cli::Cli;
use crate::exit::{Exit, Failure};
use crate::output::streams;

/// The end of `tenure completions --help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure completions bash > ~/.local/share/bash-completion/completions/tenure
  tenure completions zsh > ~/.zfunc/_tenure
  tenure completions fish > ~/.config/fish/completions/tenure.fish";

/// `tenure completions`.
#[derive(Args)]
pub(crate) struct Completions {
    /// The shell for which to print the script.
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

/// `tenure man`.
#[derive(Args)]
pub(crate) struct Man {
    /// Write one page per subcommand into DIR [default: print tenure(1) to standard output]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// Runs `tenure completions`.
pub(crate) fn completions(args: &Completions) -> Result<Exit, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "tenure", &mut script);
    print(&script)
}

/// Runs `tenure man`.
pub(crate) fn man(args: &Man) -> Result<Exit, Failure> {
    let Some(directory) = &args.dir else {
        let mut page = Vec::new();
        // Writing to memory cannot fail.
        let _ = clap_mangen::Man::new(Cli::command()).render(&mut page);
        return print(&page);
    };
    clap_mangen::generate_to(Cli::command(), directory).map(|()| Exit::OK).map_err(|error| {
        Exit::Unavailable
            .because(format!("cannot write the manual pages to {}: {error}", directory.display()))
    })
}

fn print(text: &[u8]) -> Result<Exit, Failure> {
    streams::print(String::from_utf8_lossy(text).trim_end())?;
    Ok(Exit::OK)
}
