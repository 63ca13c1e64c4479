//! A stub that keeps released programs compiling. Use the timeouts of [`patience`](crate::patience) instead.

/// The value that [`enter`] returns. It has no effect.
#[derive(Debug)]
pub struct Room(());

// Without this, Clippy would warn about the `drop(room)` of a released program.
impl Drop for Room {
    fn drop(&mut self) {}
}

/// Returns immediately.
#[must_use]
pub fn enter() -> Room {
    Room(())
}
