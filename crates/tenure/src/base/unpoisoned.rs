//! A mutex that ignores poisoning. Shared with the project's other crates; not part of the public API.
//!
//! After a panic in one task, the others must still renew and release their locks, often from a destructor.
//! `parking_lot` would do the same, but public types that contain its mutex would no longer be unwind safe.

use std::sync::{self, LockResult, MutexGuard, PoisonError, TryLockError};

/// Like [`std::sync::Mutex`], but usable after a thread has panicked while it held the lock.
#[derive(Debug, Default)]
pub struct Mutex<T: ?Sized>(sync::Mutex<T>);

impl<T> Mutex<T> {
    /// Creates an unlocked mutex.
    pub const fn new(value: T) -> Mutex<T> {
        Mutex(sync::Mutex::new(value))
    }
}

impl<T: ?Sized> Mutex<T> {
    /// Blocks until this thread holds the mutex.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        ignore_poison(self.0.lock())
    }

    /// Locks the mutex, unless it is already locked.
    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        match self.0.try_lock() {
            Ok(guard) => Some(guard),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Returns the value without locking, which the exclusive borrow makes unnecessary.
    pub fn get_mut(&mut self) -> &mut T {
        ignore_poison(self.0.get_mut())
    }
}

/// Returns the guard from another primitive of the standard library, such as a condition variable.
pub fn ignore_poison<G>(result: LockResult<G>) -> G {
    result.unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_value_remains_usable_after_a_panic() {
        let mut mutex = Mutex::new(0);
        let panicked = std::panic::catch_unwind(|| {
            let mut value = mutex.lock();
            *value = 1;
            panic!("this poisons the mutex");
        });
        assert!(panicked.is_err());
        assert_eq!(*mutex.try_lock().unwrap(), 1);
        assert_eq!(*mutex.get_mut(), 1);
        let _guard = mutex.lock();
        assert!(mutex.try_lock().is_none());
    }
}
