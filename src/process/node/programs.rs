//! The program that the binary carries, built by `build.rs` from `agent/shim`.

/// Parent of one pod's processes, which the agent runs from memory; under other names the program of the built-in image
/// `coracle.local/hello`.
pub static SHIM: &[u8] = include_bytes!(env!("CORACLE_SHIM"));
