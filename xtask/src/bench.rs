//! `cargo xtask bench`: the harness for all measurements that are not part of `tenure bench` or `seckill bench`.
//!
//! `peers` and `growth` append the figures of each measurement to a results file as soon as it ends. Tables and
//! plots are made only from that file, so they can be regenerated, and a failure loses only one measurement.

use std::fs;
use std::path::Path;
use std::process::Command;

mod build;
mod check;
mod command;
mod compare;
mod distance;
mod failure;
mod growth;
mod hot_key;
mod instructions;
mod options;
mod report;
mod results;
mod rows;
mod sale;
mod store;
mod table;
mod worker;

use self::build::Programs;
use self::options::{Action, HELP, Options};
use self::results::{Recorder, Results};

/// Runs `cargo xtask bench` with the arguments that follow it.
pub(crate) fn run(root: &Path, arguments: &[&str]) -> Result<(), String> {
    if arguments.iter().any(|argument| matches!(*argument, "--help" | "-h")) {
        print!("{HELP}");
        return Ok(());
    }
    match arguments {
        ["peers", rest @ ..] => run_peers(root, &Options::parse(root, "peers", rest)?),
        ["growth", rest @ ..] => run_growth(root, &Options::parse(root, "growth", rest)?),
        ["instructions", rest @ ..] => {
            instructions::check(root, &Options::parse(root, "instructions", rest)?)
        }
        ["sale", rest @ ..] => sale::run(root, rest),
        ["check", "format"] => check::format(root),
        ["check", "lints"] => check::lints(root),
        _ => Err(HELP.trim_end().to_owned()),
    }
}

fn run_peers(root: &Path, options: &Options) -> Result<(), String> {
    let rows = rows::select(&options.names)?;
    if options.action != Action::Report {
        let programs = Programs::new(root, options);
        if options.action != Action::Measure {
            programs.build_for(&rows)?;
        }
        if options.action == Action::Build {
            return Ok(());
        }
        compare::measure(&rows, &programs, options, &mut Recorder::open(options)?)?;
    }
    let results = Results::read(&options.results)?;
    print!("{}{}", results.setup(), report::tables(&rows, &results));
    write_plots(&options.plots, report::plots(&rows, &results))?;
    results.failures(rows.iter().map(rows::Row::name))
}

fn run_growth(root: &Path, options: &Options) -> Result<(), String> {
    let series = growth::select(&options.names)?;
    if options.action != Action::Report {
        let programs = Programs::new(root, options);
        if options.action != Action::Measure {
            programs.build_rust()?;
        }
        if options.action == Action::Build {
            return Ok(());
        }
        growth::measure(&series, &programs, options, &mut Recorder::open(options)?)?;
    }
    let results = Results::read(&options.results)?;
    print!("{}{}", results.setup(), growth::tables(&series, &results));
    write_plots(&options.plots, growth::plots(&series, &results))?;
    results.failures(series.iter().map(growth::Series::name))
}

/// Writes plots, which are given as file names and texts.
fn write_plots(folder: &Path, plots: Vec<(String, String)>) -> Result<(), String> {
    for (name, svg) in plots {
        let path = folder.join(name);
        let written = fs::create_dir_all(folder).and_then(|()| fs::write(&path, svg));
        written.map_err(|error| format!("{}: {error}", path.display()))?;
        eprintln!("==> wrote {}", path.display());
    }
    Ok(())
}

/// Runs a command that must succeed, without capturing its output.
fn run_to_end(command: &mut Command) -> Result<(), String> {
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{}: {status}", command.get_program().display())),
        Err(error) => Err(format!("{}: {error}", command.get_program().display())),
    }
}
