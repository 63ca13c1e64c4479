//! Sets `cfg(lab)`. The feature `lab` is a default, but its subcommands need Linux, so other systems ignore it.

use std::env::var;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(lab)");
    if var("CARGO_FEATURE_LAB").is_ok() && var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "linux") {
        println!("cargo::rustc-cfg=lab");
    }
}
