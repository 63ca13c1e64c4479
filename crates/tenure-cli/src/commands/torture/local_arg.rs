//! The value of `--local`: a deployment, and on Redis optionally the URL parameter `restart_wait`.

use std::ffi::OsStr;
use std::fmt;
use std::time::Duration;

use clap::builder::{EnumValueParser, PossibleValue, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Arg, Command, ValueEnum};

use super::local::Local;
use super::{name_of, written};
use crate::args::duration;
use crate::args::engine_url::with_parameter;

/// The library's default. It is never put into a URL, so that a run checks what users get.
const DEFAULT_RESTART_WAIT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
pub(super) struct LocalArg {
    pub(super) deployment: Local,
    restart_wait: Option<Duration>,
}

impl LocalArg {
    /// For how long clients get no lease after a restart or a failover.
    pub(super) fn restart_wait(self) -> Duration {
        if self.deployment.has_restart_wait() {
            self.restart_wait.unwrap_or(DEFAULT_RESTART_WAIT)
        } else {
            Duration::ZERO
        }
    }

    /// Adds the parameter to the deployment's URL.
    pub(super) fn apply_to(self, url: String) -> String {
        match self.restart_wait {
            Some(wait) => with_parameter(&url, "restart_wait", &written(wait)),
            None => url,
        }
    }
}

/// Writes the value for a shell.
impl fmt::Display for LocalArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = name_of(&self.deployment);
        match self.restart_wait {
            Some(wait) => write!(f, "'{name}?restart_wait={}'", written(wait)),
            None => f.write_str(&name),
        }
    }
}

/// Parses a [`LocalArg`], and lists the deployments in the help.
#[derive(Clone)]
pub(super) struct Parser;

impl TypedValueParser for Parser {
    type Value = LocalArg;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> clap::error::Result<LocalArg> {
        let deployment = |name: &OsStr| EnumValueParser::<Local>::new().parse_ref(command, arg, name);
        let Some((name, parameter)) = value.to_str().and_then(|value| value.split_once('?')) else {
            return Ok(LocalArg { deployment: deployment(value)?, restart_wait: None });
        };
        let deployment = deployment(name.as_ref())?;
        let wait = restart_wait_in(parameter, deployment)
            .map_err(|reason| command.clone().error(ErrorKind::ValueValidation, reason))?;
        Ok(LocalArg { deployment, restart_wait: Some(wait) })
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(Local::value_variants().iter().filter_map(Local::to_possible_value)))
    }
}

fn restart_wait_in(parameter: &str, deployment: Local) -> Result<Duration, String> {
    if !deployment.has_restart_wait() {
        return Err(format!("--local {} takes no parameter", name_of(&deployment)));
    }
    let text =
        parameter.strip_prefix("restart_wait=").ok_or("--local takes only the parameter restart_wait")?;
    duration::non_negative(text).map_err(|reason| format!("invalid restart_wait in --local: {reason}"))
}
