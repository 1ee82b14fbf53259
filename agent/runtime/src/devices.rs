//! Device rules of cgroup version 2: a small BPF program attached to the container's cgroup.
//!
//! libcontainer applies none there. The program is the list of rules in order; what no rule allows is refused
//! (`BPF_PROG_TYPE_CGROUP_DEVICE`, bpf(2)).

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use coracle_network::bpf::Operand::{Of, Value};
use coracle_network::bpf::{self, Assembler, Comparison, Label, Operation, ProgramType, Size};

const RESULT: u8 = 0;
const CONTEXT: u8 = 1;
/// Registers: the request's kind of device, access, major and minor, and one to count with.
const KIND: u8 = 2;
const ACCESS: u8 = 3;
const MAJOR: u8 = 4;
const MINOR: u8 = 5;
const SCRATCH: u8 = 6;

/// Loads a program without attaching it, where the machine's cgroups need one.
///
/// # Errors
/// The kernel's error.
pub fn probe() -> io::Result<()> {
    if super::cgroup::Hierarchy::detect().is_ok_and(|cgroups| cgroups.is_v2()) {
        load(&compile(&[])?)?;
    }
    Ok(())
}

/// Attaches rules, written as for `devices.allow` of version 1, to the cgroup in `folder`.
pub fn attach(folder: &Path, rules: &[String]) -> io::Result<()> {
    bpf::attach_to_cgroup(&load(&compile(rules)?)?, &File::open(folder)?)
}

fn compile(rules: &[String]) -> io::Result<Assembler> {
    let mut program = Assembler::default();
    // The context is access << 16 | kind, major, minor.
    program.load(Size::Word, KIND, CONTEXT, 0);
    program.compute(ACCESS, Operation::Move, Of(KIND));
    program.compute(KIND, Operation::And, Value(0xffff));
    program.compute(ACCESS, Operation::ShiftRight, Value(16));
    program.load(Size::Word, MAJOR, CONTEXT, 4);
    program.load(Size::Word, MINOR, CONTEXT, 8);
    for rule in rules {
        let rule = Rule::parse(rule).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, rule.clone()))?;
        let mut next_rule = Label::default();
        for (register, expected) in [(KIND, Some(rule.kind)), (MAJOR, rule.major), (MINOR, rule.minor)] {
            if let Some(expected) = expected {
                program.jump_if(register, Comparison::NotEqual, Value(expected), &mut next_rule);
            }
        }
        program.compute(SCRATCH, Operation::Move, Of(ACCESS));
        program.compute(SCRATCH, Operation::And, Value(!rule.access & 7));
        program.jump_if(SCRATCH, Comparison::NotEqual, Value(0), &mut next_rule);
        program.compute(RESULT, Operation::Move, Value(1));
        program.exit();
        program.place(next_rule);
    }
    program.compute(RESULT, Operation::Move, Value(0));
    program.exit();
    Ok(program)
}

/// `c 1:3 rwm`.
struct Rule {
    kind: i32,
    major: Option<i32>,
    minor: Option<i32>,
    access: i32,
}

impl Rule {
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(' ');
        let kind = match parts.next()? {
            "b" => 1,
            "c" => 2,
            _ => return None,
        };
        let (major, minor) = parts.next()?.split_once(':')?;
        let number = |text: &str| if text == "*" { Some(None) } else { text.parse().ok().map(Some) };
        let access = parts.next()?.chars().try_fold(0, |access, letter| {
            Some(
                access
                    | match letter {
                        'm' => 1,
                        'r' => 2,
                        'w' => 4,
                        _ => return None,
                    },
            )
        })?;
        Some(Self { kind, major: number(major)?, minor: number(minor)?, access })
    }
}

fn load(program: &Assembler) -> io::Result<OwnedFd> {
    program.finish(ProgramType::Devices, b"devices")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn rules_are_understood_or_refused() {
        assert!(compile(&["c 1:3 rwm".to_owned(), "b *:* m".to_owned()]).is_ok());
        for bad in ["a *:* rwm", "c 1 r", "c 1:x r", "c 1:2 rq", ""] {
            assert!(compile(&[bad.to_owned()]).is_err(), "{bad}");
        }
    }

    /// Needs root and a mounted cgroup2, which a hybrid machine has under `unified`.
    #[test]
    fn a_cgroup_opens_only_what_it_may() {
        let root = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"]
            .map(Path::new)
            .into_iter()
            .find(|path| path.join("cgroup.controllers").exists());
        let Some(root) = root.filter(|_| nix::unistd::geteuid().is_root()) else {
            return coracle_golden::skip("needs root and a mounted cgroup2");
        };
        let cgroup = root.join(format!("coracle-test-devices-{}", std::process::id()));
        std::fs::create_dir(&cgroup).unwrap();
        let attached = attach(&cgroup, &["c *:* m".into(), "c 1:3 rw".into(), "c 1:5 r".into()]);
        let script = format!(
            "echo $$ > {}/cgroup.procs; : </dev/null && echo null; (: </dev/zero) && echo zero; \
             (: >>/dev/zero) 2>/dev/null || echo no-write; (: </dev/urandom) 2>/dev/null || echo no-random",
            cgroup.display()
        );
        let output = Command::new("/bin/sh").args(["-c", &script]).output().unwrap();
        std::fs::remove_dir(&cgroup).unwrap();
        attached.unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "null\nzero\nno-write\nno-random\n");
    }
}
