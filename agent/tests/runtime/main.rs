//! Stories about the embedded runtime on real processes, in a network namespace of their own.
//!
//! Needs root. `cargo test --workspace --test runtime -- [PART OF A NAME] [--skip PART OF A NAME] [--linux-5.10]`
//! On a machine without cargo, `CORACLE_SHIM` names the shim.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a story fails by panicking")]

mod harness;
mod stories;

fn main() {
    coracle_runtime::helper_main_if_requested();
    let mut arguments = std::env::args().skip(1);
    let (mut wanted, mut skipped) = (None, None);
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            // What a container starts that executes this program.
            "hold" => loop {
                std::thread::park();
            },
            "--skip" => skipped = arguments.next(),
            "--linux-5.10" => hide_calls_after_5_10(),
            flag if flag.starts_with('-') => {}
            _ => wanted = Some(argument),
        }
    }
    let fits = |name: &str| {
        wanted.as_ref().is_none_or(|part| name.contains(part))
            && skipped.as_ref().is_none_or(|part| !name.contains(part))
    };
    std::process::exit(harness::run(stories::ALL, fits));
}

/// From here on this process and its descendants find only the system calls of Linux 5.10.
fn hide_calls_after_5_10() {
    let step = |code: u32, jf, k| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let mut steps = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        // The private calls of 32-bit ARM, such as set_tls, are old and have numbers from here on.
        step(libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K, 1, 0xf_0000),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
        step(libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K, 1, libc::SYS_epoll_pwait2 as u32),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32),
        // The flags of close_range, its third argument, had no `CLOSE_RANGE_CLOEXEC` yet.
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 3, libc::SYS_close_range as u32),
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 32),
        step(libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K, 1, libc::CLOSE_RANGE_CLOEXEC),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | libc::EINVAL as u32),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let filter = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    // SAFETY: the filter and its steps outlive the call.
    assert_eq!(unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const filter) }, 0);
}
