//! The lowest layer: the types, clock, threads and metrics that every other layer uses.
//!
//! The crate root imports these modules, so other code refers to them by short paths such as `crate::error`.

pub(crate) mod background;
#[cfg(feature = "_servers")]
pub(crate) mod callback;
#[doc(hidden)]
pub mod duration;
pub(crate) mod error;
pub(crate) mod foreign;
pub(crate) mod key;
pub(crate) mod login;
pub(crate) mod observe;
pub(crate) mod promises;
#[doc(hidden)]
pub mod redact;
pub(crate) mod saved;
pub(crate) mod shutdown;
pub(crate) mod time;
