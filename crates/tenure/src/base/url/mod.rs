//! Everything about the text of a store's URL. A URL passes through these modules in order:
//!
//! | Module | Step |
//! | --- | --- |
//! | [`environment`], [`mod@file`] | Read the URL from `TENURE_URL` or `TENURE_URL_FILE`. |
//! | [`schemes`] | Rewrite another driver's scheme as Tenure's. |
//! | [`password`] | Reject a password that is not percent-encoded. |
//! | [`query`] | Add the builder's parameters. |
//! | `parse` | Split the URL for an engine, and translate its parameters by the tables in [`drivers`]. |
//! | [`redact`] | Decide which parts a message may show. |
//!
//! The folder belongs to the lowest layer, because even a key is redacted if it is a URL with a password.

pub(crate) mod drivers;
pub(crate) mod environment;
mod file;
#[cfg(feature = "_servers")]
pub(crate) mod parse;
pub(crate) mod password;
pub(crate) mod query;
pub mod redact;
pub(crate) mod schemes;
