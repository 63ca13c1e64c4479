//! The helpers that cases share, and the code that runs a case.

pub(super) mod assertions;
pub(super) mod cancellation;
pub(super) mod clients;
pub(super) mod keys;
pub(super) mod losses;
pub(super) mod network;
pub(super) mod polling;
pub(super) mod requests;
pub(super) mod runner;
pub(super) mod scenarios;
pub(super) mod unsupported;

// The kit's tests also compile `clients`, so it gets this constant from its parent module.
use tenure_lab::patience::HANG;
