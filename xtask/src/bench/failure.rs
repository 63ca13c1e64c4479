//! Why a run has no figures.

use std::fmt;

#[derive(Clone, Debug)]
pub(super) enum Failure {
    /// The program was still running, but did not reply in time.
    Hung(String),
    Other(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Failure::Hung(message) | Failure::Other(message)) = self;
        formatter.write_str(message)
    }
}

impl From<String> for Failure {
    fn from(message: String) -> Failure {
        Failure::Other(message)
    }
}

impl From<&str> for Failure {
    fn from(message: &str) -> Failure {
        Failure::Other(message.to_owned())
    }
}
