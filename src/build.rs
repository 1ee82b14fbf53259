//! Passes `cold.ld`, the order of functions in an optimized build, to the linker.

use std::env::var;

fn main() {
    println!("cargo::rerun-if-changed=src/cold.ld");
    // gold and mold do not read such scripts.
    let has_other_linker = var("CARGO_ENCODED_RUSTFLAGS").is_ok_and(|flags| flags.contains("-fuse-ld"));
    if var("PROFILE").is_ok_and(|profile| profile == "release") && !has_other_linker {
        println!("cargo::rustc-link-arg-bins=-T{}/src/cold.ld", env!("CARGO_MANIFEST_DIR"));
    }
}
