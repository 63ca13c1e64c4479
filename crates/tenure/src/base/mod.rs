//! The lowest layer: the types, clock, threads, metrics and URLs that every other layer uses.

pub(crate) mod background;
#[cfg(feature = "_servers")]
pub(crate) mod callback;
pub(crate) mod callback_text;
pub mod duration;
pub(crate) mod error;
pub(crate) mod guarantees;
pub(crate) mod key;
pub(crate) mod lookup;
pub(crate) mod observe;
pub(crate) mod platform;
pub(crate) mod process;
pub(crate) mod request_slots;
pub(crate) mod shared_outage;
pub(crate) mod shutdown;
pub(crate) mod text_file;
pub(crate) mod time;
pub mod unpoisoned;
pub(crate) mod url;
