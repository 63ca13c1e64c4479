//! A pool of idle servers, because starting a server takes longer than most tests.

use tenure::unpoisoned::Mutex;

#[derive(Debug)]
pub(crate) struct Pool<T>(Mutex<Vec<T>>);

impl<T> Pool<T> {
    pub(crate) const fn new() -> Pool<T> {
        Pool(Mutex::new(Vec::new()))
    }

    /// Takes the most recently used match, which is the warmest.
    pub(crate) fn take(&self, fits: impl FnMut(&T) -> bool) -> Option<T> {
        let mut idle = self.0.lock();
        let index = idle.iter().rposition(fits)?;
        Some(idle.remove(index))
    }

    pub(crate) fn give(&self, item: T) {
        self.0.lock().push(item);
    }
}
