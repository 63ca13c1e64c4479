//! Words the error of an attempt that has failed on every host of a URL.
//!
//! Each engine decides when it tries a host, and whose error decides the kind. The message is the same for all of them,
//! because any single host's error can hide the cause: a standby's rejection, for example, hides a slow primary.

use std::collections::BTreeMap;

use crate::base::error::Error;

/// The error of each host, by its position in the URL.
#[derive(Debug, Default)]
pub(crate) struct HostErrors(BTreeMap<usize, Error>);

impl HostErrors {
    /// Records the error of a host. Its name is put before the cause, unless the cause has it already. The caller
    /// redacts the name, or the whole error.
    pub(crate) fn insert(&mut self, position: usize, host: &str, error: &Error) {
        let error = error.clone();
        let named = if error.what().contains(host) { error } else { error.prefixed(&format!("{host}: ")) };
        self.0.insert(position, named);
    }

    /// Gives `decisive` the cause and the advice of each host, and keeps its kind. The order is that of the URL, so
    /// that one fault always has the same message.
    #[must_use]
    pub(crate) fn describe(&self, decisive: Error) -> Error {
        if self.0.is_empty() {
            return decisive;
        }
        let causes = distinct(self.0.values().map(Error::what));
        let advice = distinct(self.0.values().filter_map(Error::get_advice));
        let error = decisive.described_as(causes);
        if advice.is_empty() { error } else { error.advice(advice) }
    }
}

fn distinct<'a>(texts: impl Iterator<Item = &'a str>) -> String {
    let mut distinct = Vec::new();
    for text in texts {
        if !distinct.contains(&text) {
            distinct.push(text);
        }
    }
    distinct.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;

    #[test]
    fn each_host_has_its_cause_whatever_the_order_of_the_failures() {
        let refused = Error::new(ErrorKind::Unavailable, "refused").advice("check the port");
        let mut errors = HostErrors::default();
        errors.insert(2, "c:3", &refused);
        errors.insert(0, "a:1", &Error::new(ErrorKind::Denied, "wrong password").advice("check it"));
        errors.insert(
            1,
            "b:2",
            &Error::new(ErrorKind::Unavailable, "b:2 is silent").advice("check the port"),
        );
        let error = errors.describe(refused.at_connection_limit());
        assert_eq!(
            error.to_string(),
            "a:1: wrong password; b:2 is silent; c:3: refused; check it; check the port"
        );
        assert!(error.is_unavailable() && error.is_at_connection_limit());
    }
}
