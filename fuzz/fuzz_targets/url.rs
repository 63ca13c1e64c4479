//! URLs of all engines.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tenure::internals::Url::fuzz(data));
