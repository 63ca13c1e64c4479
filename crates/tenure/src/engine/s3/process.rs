//! Runs each `credential_process` under a small supervisor.
//!
//! `aws-config` starts that command with `sh -c`, and offers no handle to it. The process would inherit the program's
//! standard input, and would outlive a fetch that has timed out. The profile's command is therefore wrapped in a
//! script.
//!
//! The script's standard error is a pipe that only the fetch reads. It breaks when the fetch is dropped, and when the
//! program ends in any way. The script keeps writing to it, and kills the command and its descendants once that fails.
//! The command gets no process group of its own, because it could then not use the terminal.
//!
//! Windows has no `sh`, so the command runs unsupervised there.

use aws_config::profile::ProfileSet;
use aws_runtime::env_config::file::{EnvConfigFileKind, EnvConfigFiles};

use crate::base::platform;

const SUPERVISOR: &str = include_str!("process.sh");

/// Returns the usual configuration files, followed by one that overrides each `credential_process`.
pub(super) fn with_supervised_processes(profiles: &ProfileSet) -> EnvConfigFiles {
    let section = |name: &str| {
        let command = profiles.get_profile(name)?.get("credential_process").filter(|_| platform::IS_UNIX)?;
        // An indented line continues the value.
        let script = SUPERVISOR.trim_end().replace("COMMAND", command).replace('\n', "\n ");
        Some(format!("[{name}]\ncredential_process = {script}\n"))
    };
    EnvConfigFiles::builder()
        .include_default_config_file(true)
        .include_default_credentials_file(true)
        .with_contents(
            EnvConfigFileKind::Credentials,
            profiles.profiles().filter_map(section).collect::<String>(),
        )
        .build()
}
