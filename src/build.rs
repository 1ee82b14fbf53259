//! Has the linker merge identical functions, if it can: lld, mold and gold do, GNU ld does not.

use std::env::var;
use std::error::Error;
use std::process::Command;

const MERGE: &str = "-Wl,--icf=all";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=src/build.rs");
    if var("PROFILE")? == "release" && linker_accepts(MERGE)? {
        println!("cargo::rustc-link-arg-bins={MERGE}");
    }
    Ok(())
}

/// Links an empty program, because the default linker depends on the target and on who built rustc.
fn linker_accepts(argument: &str) -> Result<bool, Box<dyn Error>> {
    let folder = var("OUT_DIR")?;
    let source = format!("{folder}/probe.rs");
    std::fs::write(&source, "fn main() {}")?;
    let output = Command::new(var("RUSTC")?)
        .args([&source, "--out-dir", &folder, "--target", &var("TARGET")?])
        .args(var("CARGO_ENCODED_RUSTFLAGS")?.split('\x1f').filter(|flag| !flag.is_empty()))
        .args(var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .arg(format!("-Clink-arg={argument}"))
        .output()?;
    Ok(output.status.success())
}
