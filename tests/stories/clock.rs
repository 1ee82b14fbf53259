//! A wrong wall clock for one unmodified process.
//!
//! Time namespaces do not shift `CLOCK_REALTIME`, and a static binary loads no preloaded library. So the process is stopped before
//! its first instruction, and the symbol `clock_gettime` in its private copy of the vDSO is pointed at a wrapper that adds an offset.
//! File times are not shifted, and an `exec` ends the shift.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};

pub const DAY: i64 = 86_400;
/// The wrapper is machine code.
pub const IS_SUPPORTED: bool = cfg!(target_arch = "x86_64");

/// The offset of a machine that booted a minute ago without an RTC.
pub fn to_1970() -> i64 {
    60 - jiff::Timestamp::now().as_second()
}

/// Spawns `command`, which is or executes `program`, whose clock is then `seconds` ahead.
pub fn spawn(command: &mut Command, program: &Path, seconds: i64) -> Child {
    let trace = || {
        // SAFETY: the request takes no pointers.
        let result = unsafe { libc::ptrace(libc::PTRACE_TRACEME, 0, 0usize, 0usize) };
        if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
    };
    // SAFETY: the closure makes one system call and does not allocate.
    let child = unsafe { command.pre_exec(trace) }.spawn().unwrap();
    let (pid, program) = (child.id().cast_signed(), program.canonicalize().unwrap());
    let resume = |request, signal: i32| {
        // SAFETY: the requests take no pointers.
        assert_eq!(unsafe { libc::ptrace(request, pid, 0usize, libc::c_long::from(signal)) }, 0);
    };
    loop {
        let mut status = 0;
        // SAFETY: `status` outlives the call.
        assert_eq!(unsafe { libc::waitpid(pid, &raw mut status, 0) }, pid);
        assert!(libc::WIFSTOPPED(status), "{command:?} ended before it executed {}", program.display());
        match libc::WSTOPSIG(status) {
            libc::SIGTRAP if std::fs::read_link(format!("/proc/{pid}/exe")).unwrap() == program => break,
            libc::SIGTRAP => resume(libc::PTRACE_CONT, 0),
            signal => resume(libc::PTRACE_CONT, signal),
        }
    }
    Vdso::of(&child).install();
    assert!(set(&child, seconds));
    resume(libc::PTRACE_DETACH, 0);
    child
}

/// Steps the clock of a child of [`spawn`] to `seconds` ahead of the true time. Returns false if it has called `exec` since.
pub fn set(child: &Child, seconds: i64) -> bool {
    let vdso = Vdso::of(child);
    let is_installed = vdso.number(vdso.spare(), 8) == MARK;
    if is_installed {
        vdso.write(vdso.spare() + 8, &seconds.to_le_bytes());
    }
    is_installed
}

const MARK: u64 = u64::from_le_bytes(*b"shifted!");

/// The vDSO of a child: an ELF64 image whose addresses equal its file offsets.
struct Vdso {
    memory: File,
    base: u64,
}

impl Vdso {
    fn of(child: &Child) -> Vdso {
        let maps = std::fs::read_to_string(format!("/proc/{}/maps", child.id())).unwrap();
        let (base, _) = maps.lines().find(|line| line.ends_with("[vdso]")).unwrap().split_once('-').unwrap();
        let memory = File::options().read(true).write(true).open(format!("/proc/{}/mem", child.id())).unwrap();
        Vdso { memory, base: u64::from_str_radix(base, 16).unwrap() }
    }

    fn number(&self, at: u64, size: usize) -> u64 {
        let mut bytes = [0; 8];
        self.memory.read_exact_at(&mut bytes[..size], self.base + at).unwrap();
        u64::from_le_bytes(bytes)
    }

    fn write(&self, at: u64, bytes: &[u8]) {
        self.memory.write_all_at(bytes, self.base + at).unwrap();
    }

    /// `e_shoff`. No loader reads the section headers, so they make room for the mark, the offset and the wrapper.
    fn spare(&self) -> u64 {
        self.number(0x28, 8)
    }

    /// Where `st_value` of the function is.
    fn symbol_value(&self) -> u64 {
        const SHT_DYNSYM: u64 = 11;
        let section = |index: u64| self.spare() + 64 * index;
        let table = (0..self.number(0x3c, 2)).map(section).find(|at| self.number(at + 4, 4) == SHT_DYNSYM).unwrap();
        let names = self.number(section(self.number(table + 40, 4)) + 24, 8);
        let (first, size) = (self.number(table + 24, 8), self.number(table + 32, 8));
        let is_wanted = |symbol: &u64| {
            let name = names + self.number(*symbol, 4);
            b"__vdso_clock_gettime\0".iter().zip(name..).all(|(byte, at)| self.number(at, 1) == u64::from(*byte))
        };
        (first..first + size).step_by(24).find(is_wanted).unwrap() + 8
    }

    fn install(&self) {
        let (value, offset, wrapper) = (self.symbol_value(), self.spare() + 8, self.spare() + 16);
        let relative = |code: &mut Vec<u8>, target: u64| {
            let next = wrapper + code.len() as u64 + 4;
            code.extend(&target.wrapping_sub(next).to_le_bytes()[..4]);
        };
        let mut code = vec![0x57, 0x56, 0x51, 0xe8]; // push rdi; push rsi; push rcx; call the original
        relative(&mut code, self.number(value, 8));
        code.extend([0x59, 0x5e, 0x5f]); // pop rcx; pop rsi; pop rdi
        code.extend([0x85, 0xff, 0x74, 0x01, 0xc3]); // return unless edi is CLOCK_REALTIME
        code.extend([0x48, 0x8b, 0x0d]); // mov rcx, [offset]
        relative(&mut code, offset);
        code.extend([0x48, 0x01, 0x0e, 0xc3]); // add [rsi], rcx; ret
        self.write(self.spare(), &MARK.to_le_bytes());
        self.write(wrapper, &code);
        self.write(value, &wrapper.to_le_bytes());
    }
}
