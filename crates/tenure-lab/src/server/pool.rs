//! A pool of idle servers, because starting a server takes longer than most tests.

use tenure::internals::unpoisoned::Mutex;

/// The idle servers of one kind.
#[derive(Debug)]
pub struct Pool<T>(Mutex<Vec<T>>);

impl<T> Pool<T> {
    /// Creates an empty pool.
    pub const fn new() -> Pool<T> {
        Pool(Mutex::new(Vec::new()))
    }

    /// Takes the most recently used match, which is the warmest.
    pub fn take(&self, fits: impl FnMut(&T) -> bool) -> Option<T> {
        let mut idle = self.0.lock();
        let index = idle.iter().rposition(fits)?;
        Some(idle.remove(index))
    }

    /// Adds a server that is idle again.
    pub fn give(&self, item: T) {
        self.0.lock().push(item);
    }
}

impl<T> Default for Pool<T> {
    fn default() -> Pool<T> {
        Pool::new()
    }
}
