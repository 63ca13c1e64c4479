//! Remembers the errors of one outage, so that a loop of retries logs each of them once.

use std::collections::VecDeque;

use tenure::Error;

const MAX_REMEMBERED: usize = 16;

#[derive(Default)]
pub(crate) struct SeenErrors(VecDeque<String>);

impl SeenErrors {
    /// Remembers an error, and returns whether it is new.
    pub(crate) fn insert(&mut self, error: &Error) -> bool {
        // A duration or a counter in the text would make every repetition new.
        let text = error.what().replace(|character: char| character.is_ascii_digit(), "");
        if self.0.contains(&text) {
            return false;
        }
        if self.0.len() == MAX_REMEMBERED {
            self.0.pop_front();
        }
        self.0.push_back(text);
        true
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use tenure::ErrorKind;

    use super::*;

    #[test]
    fn errors_that_alternate_or_differ_only_in_numbers_are_new_once() {
        let mut seen = SeenErrors::default();
        let texts = ["refused", "no reply for 2s", "refused", "no reply for 14s", "no database"];
        let is_new = texts.map(|text| seen.insert(&Error::new(ErrorKind::Unavailable, text)));
        assert_eq!(is_new, [true, true, false, false, true]);
    }
}
