//! System calls that are newer than a profile get `ENOSYS`, as with runc: C libraries fall back on that error, and on no other.
//!
//! libseccomp has no rules for ranges, so the compiled filter's default verdict becomes a jump to instructions at its end.

use libc::{BPF_ABS, BPF_JA, BPF_JEQ, BPF_JGE, BPF_JGT, BPF_JMP, BPF_LD, BPF_RET};
use libseccomp::{ScmpAction, ScmpArch, ScmpFilterContext, ScmpSyscall};

/// Each ABI with its `AUDIT_ARCH_*` and its first number.
const ABIS: [(ScmpArch, u32, u32); 5] = [
    (ScmpArch::X8664, 0xc000_003e, 0),
    (ScmpArch::X32, 0xc000_003e, 1 << 30),
    (ScmpArch::X86, 0x4000_0003, 0),
    (ScmpArch::Aarch64, 0xc000_00b7, 0),
    (ScmpArch::Arm, 0x4000_0028, 0),
];
/// The numbers of one ABI. ARM's private calls follow them.
const NUMBERS: u32 = 0xf_0000;
/// Offsets in `seccomp_data`.
const NUMBER: u32 = 0;
const ARCH: u32 = 4;

/// Edits the `program` that was exported from `filter`, whose profile mentions `names`.
pub(super) fn add(program: &mut Vec<u8>, filter: &ScmpFilterContext, default: ScmpAction, names: &[&String]) {
    let verdict = match default {
        ScmpAction::Errno(errno) => libc::SECCOMP_RET_ERRNO | (errno.cast_unsigned() & libc::SECCOMP_RET_DATA),
        ScmpAction::KillThread => libc::SECCOMP_RET_KILL_THREAD,
        ScmpAction::KillProcess => libc::SECCOMP_RET_KILL_PROCESS,
        ScmpAction::Trap => libc::SECCOMP_RET_TRAP,
        _ => return,
    };
    let refusal = instruction(BPF_RET, verdict, 0, 0);
    for (found, distance) in program.chunks_exact_mut(refusal.len()).rev().zip(0..) {
        if *found == refusal {
            found.copy_from_slice(&instruction(BPF_JMP | BPF_JA, distance, 0, 0));
        }
    }
    for (abi, arch, first) in ABIS.into_iter().filter(|(abi, ..)| filter.is_arch_present(*abi).unwrap_or(false)) {
        let calls = names.iter().filter_map(|name| ScmpSyscall::from_name_by_arch(name, abi).ok());
        let numbers = calls.map(|call| call.as_raw_syscall().cast_unsigned());
        let Some(last) = numbers.filter(|number| *number < first + NUMBERS).max() else { continue };
        let check = [
            instruction(BPF_LD | BPF_ABS, ARCH, 0, 0),
            instruction(BPF_JMP | BPF_JEQ, arch, 0, 4),
            instruction(BPF_LD | BPF_ABS, NUMBER, 0, 0),
            instruction(BPF_JMP | BPF_JGT, last, 0, 2),
            instruction(BPF_JMP | BPF_JGE, first + NUMBERS, 1, 0),
            instruction(BPF_RET, libc::SECCOMP_RET_ERRNO | super::ENOSYS, 0, 0),
        ];
        program.extend_from_slice(check.as_flattened());
    }
    program.extend_from_slice(&refusal);
}

/// A `sock_filter`.
fn instruction(code: u32, value: u32, if_true: u8, if_false: u8) -> [u8; 8] {
    let ([a, b], [c, d, e, f]) = ((code as u16).to_ne_bytes(), value.to_ne_bytes());
    [a, b, if_true, if_false, c, d, e, f]
}

#[cfg(test)]
mod tests {
    use coracle_shim::privileges;
    use nix::errno::Errno;

    use crate::capabilities::CapabilitySet;
    use crate::seccomp::{compile, default_profile};

    #[test]
    fn only_calls_after_the_last_one_of_the_profile_seem_to_be_missing() {
        let filter = compile(&default_profile(CapabilitySet(0))).unwrap();
        let filtered = std::thread::spawn(move || {
            privileges::forbid_new().unwrap();
            privileges::load_filter(&filter).unwrap();
            // SAFETY: the descriptor is invalid, so no call has an effect.
            let call = |number| Errno::result(unsafe { libc::syscall(number, -1, 0, 0) }).unwrap_err();
            [libc::SYS_close, libc::SYS_setns, libc::SYS_fsmount, 999].map(call)
        });
        assert_eq!(filtered.join().unwrap(), [Errno::EBADF, Errno::EPERM, Errno::EPERM, Errno::ENOSYS]);
    }
}
