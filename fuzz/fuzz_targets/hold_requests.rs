//! Request lines of `tenure hold --many`.

#![no_main]

// The command is not a library, so the parser is compiled into this target.
#[path = "../../crates/tenure-cli/src/commands/hold/many/fields.rs"]
#[allow(dead_code, reason = "only the reading of lines is fuzzed")]
mod fields;

libfuzzer_sys::fuzz_target!(|data: &[u8]| fields::fuzz(data));
