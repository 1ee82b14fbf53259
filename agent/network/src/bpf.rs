//! Maps and programs of eBPF without a library or a compiler (bpf(2), RFC 9669). All our architectures are little-endian.

use std::fs::File;
use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

const MAP_CREATE: i32 = 0;
const MAP_LOOKUP_ELEM: i32 = 1;
const MAP_UPDATE_ELEM: i32 = 2;
const MAP_DELETE_ELEM: i32 = 3;
const PROG_LOAD: i32 = 5;
const PROG_ATTACH: i32 = 8;
const OBJ_GET_INFO_BY_FD: i32 = 15;
const PROG_QUERY: i32 = 16;
const MAP_LOOKUP_AND_DELETE_ELEM: i32 = 21;
const LINK_CREATE: i32 = 28;
const LINK_GET_FD_BY_ID: i32 = 30;
const LINK_GET_NEXT_ID: i32 = 31;
const LINK_TYPE_NETFILTER: u32 = 10;
const CGROUP_DEVICE: u32 = 6;
/// Linux 6.6 has added this place for programs, which run before the filters of tc.
const TCX_INGRESS: u32 = 46;
const F_NO_PREALLOC: u32 = 1;
const F_ALLOW_MULTI: u32 = 2;
const LOAD_ATTEMPTS: usize = 10;

/// The start of `union bpf_attr`. It is longer than any request here, because the kernel writes results beyond the request.
type Attributes = [u64; 16];

/// A type of map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MapType {
    Hash = 1,
    Array = 2,
    Queue = 22,
}

/// What a program decides on.
#[derive(Debug, Clone, Copy)]
pub enum ProgramType {
    /// The packets of a link.
    Packets = 3,
    /// The accesses of a cgroup to devices.
    Devices = 15,
}

/// A type that maps can hold.
///
/// # Safety
/// The type has no padding, and every bit pattern is a valid value.
pub unsafe trait Plain: Copy + Default {}

// SAFETY: this type has no bits. It is the key of a queue.
unsafe impl Plain for () {}
// SAFETY: this is an integer.
unsafe impl Plain for u32 {}
// SAFETY: this is an integer.
unsafe impl Plain for u64 {}

/// A map, which lives as long as this handle or a program that uses it.
#[derive(Debug)]
pub struct Map<K, V>(OwnedFd, PhantomData<(K, V)>);

impl<K: Plain, V: Plain> Map<K, V> {
    /// A hash map takes memory only for the entries that it has.
    pub fn new(kind: MapType, capacity: u32) -> io::Result<Self> {
        let flags = if kind == MapType::Hash { F_NO_PREALLOC } else { 0 };
        let request = [pair(kind as u32, size_of::<K>() as u32), pair(size_of::<V>() as u32, capacity), flags.into()];
        // SAFETY: the request has no pointer, and the command returns a descriptor.
        Ok(Self(unsafe { create(MAP_CREATE, &request)? }, PhantomData))
    }

    pub fn get(&self, key: &K) -> Option<V> {
        let mut value = V::default();
        self.access(MAP_LOOKUP_ELEM, Some(key), Some(&mut value)).ok()?;
        Some(value)
    }

    pub fn insert(&self, key: &K, mut value: V) -> io::Result<()> {
        self.access(MAP_UPDATE_ELEM, Some(key), Some(&mut value))
    }

    /// A key that is gone already is fine.
    pub fn remove(&self, key: &K) {
        let _ = self.access(MAP_DELETE_ELEM, Some(key), None);
    }

    /// Takes the oldest value of a queue.
    pub fn pop(&self) -> Option<V> {
        let mut value = V::default();
        self.access(MAP_LOOKUP_AND_DELETE_ELEM, None, Some(&mut value)).ok()?;
        Some(value)
    }

    fn access(&self, command: i32, key: Option<&K>, value: Option<&mut V>) -> io::Result<()> {
        let key = key.map_or(0, |key| address(key));
        let value = value.map_or(0, |value| std::ptr::from_mut(value).expose_provenance() as u64);
        // SAFETY: each pointer is null, or leads to a plain value of the size that the map was created with.
        unsafe { call(command, &[self.0.as_raw_fd() as u64, key, value]) }.map(drop)
    }
}

/// One of the registers 0 to 10.
pub type Register = u8;

/// The width of an access to memory.
#[derive(Debug, Clone, Copy)]
pub enum Size {
    Word = 0x00,
    Half = 0x08,
    Byte = 0x10,
    Double = 0x18,
}

/// Arithmetic on 64 bits.
#[derive(Debug, Clone, Copy)]
pub enum Operation {
    Add = 0x07,
    Subtract = 0x17,
    And = 0x57,
    ShiftRight = 0x77,
    Move = 0xb7,
}

/// An unsigned comparison of 64 bits.
#[derive(Debug, Clone, Copy)]
pub enum Comparison {
    Equal = 0x15,
    Greater = 0x25,
    HasBits = 0x45,
    NotEqual = 0x55,
    Less = 0xa5,
}

/// The second operand of an instruction.
#[derive(Debug, Clone, Copy)]
pub enum Operand {
    /// The sign is extended to 64 bits.
    Value(i32),
    Of(Register),
}

/// The jumps that lead to one later place.
#[derive(Debug, Default)]
pub struct Label(Vec<usize>);

/// A program in the making.
#[derive(Debug, Default)]
pub struct Assembler(Vec<u64>);

impl Assembler {
    pub fn compute(&mut self, target: Register, operation: Operation, operand: Operand) {
        self.with_operand(operation as u8, target, operand);
    }

    /// Sets the lower half of a register, and clears the upper one.
    pub fn set_word(&mut self, target: Register, value: u32) {
        self.push(0xb4, target, 0, 0, value.cast_signed());
    }

    pub fn load(&mut self, size: Size, target: Register, base: Register, offset: i16) {
        self.push(0x61 | size as u8, target, base, offset, 0);
    }

    pub fn store(&mut self, size: Size, base: Register, offset: i16, source: Register) {
        self.push(0x63 | size as u8, base, source, offset, 0);
    }

    /// Sets a register to a map, as helpers take it.
    pub fn set_map<K, V>(&mut self, target: Register, map: &Map<K, V>) {
        self.push(0x18, target, 1, 0, map.0.as_raw_fd());
        self.0.push(0);
    }

    /// Sets a register to the address of the only value of an array.
    pub fn set_map_value<V>(&mut self, target: Register, array: &Map<u32, V>) {
        self.push(0x18, target, 2, 0, array.0.as_raw_fd());
        self.0.push(0);
    }

    pub fn jump_if(&mut self, register: Register, comparison: Comparison, operand: Operand, to: &mut Label) {
        to.0.push(self.0.len());
        self.with_operand(comparison as u8, register, operand);
    }

    /// The jumps to `label` continue with the next instruction.
    pub fn place(&mut self, label: Label) {
        for jump in label.0 {
            self.0[jump] |= ((self.0.len() - jump - 1) as u64) << 16;
        }
    }

    /// A helper takes the registers 1 to 5, which it destroys, and returns its result in register 0.
    pub fn call(&mut self, helper: i32) {
        self.push(0x85, 0, 0, 0, helper);
    }

    /// Ends the program with the result in register 0.
    pub fn exit(&mut self) {
        self.push(0x95, 0, 0, 0, 0);
    }

    /// Loads the program. `bpftool` shows its name.
    pub fn finish(&self, kind: ProgramType, name: &[u8; 7]) -> io::Result<OwnedFd> {
        let mut padded = [0; 8];
        padded[..7].copy_from_slice(name);
        let head = pair(kind as u32, self.0.len() as u32);
        let license = address(c"Apache-2.0".as_ptr());
        let request = [head, address(self.0.as_ptr()), license, 0, 0, 0, u64::from_ne_bytes(padded)];
        // SAFETY: the pointers lead to as many instructions as stated and to a C string. The command returns a descriptor.
        let load = || unsafe { create(PROG_LOAD, &request) };
        // Any signal makes the verifier give up, such as that of a child that has ended.
        let is_interrupted = |error: &io::Error| error.raw_os_error() == Some(libc::EAGAIN);
        (1..LOAD_ATTEMPTS)
            .map(|_| load())
            .find(|loaded| !loaded.as_ref().is_err_and(is_interrupted))
            .unwrap_or_else(load)
    }

    fn with_operand(&mut self, code: u8, target: Register, operand: Operand) {
        match operand {
            Operand::Value(value) => self.push(code, target, 0, 0, value),
            Operand::Of(source) => self.push(code | 0x08, target, source, 0, 0),
        }
    }

    fn push(&mut self, code: u8, target: Register, source: Register, offset: i16, value: i32) {
        let [low, high] = offset.to_le_bytes();
        self.0.push(pair(u32::from_le_bytes([code, target | source << 4, low, high]), value.cast_unsigned()));
    }
}

/// Runs a program on all that a link receives, until the result is closed. The end of the process therefore detaches it.
pub fn attach(program: &OwnedFd, link: u32) -> io::Result<OwnedFd> {
    // SAFETY: the request has no pointer, and the command returns a descriptor.
    unsafe { create(LINK_CREATE, &[pair(program.as_raw_fd().cast_unsigned(), link), TCX_INGRESS.into()]) }
}

/// Adds a program for devices to those of a cgroup, for as long as that exists.
pub fn attach_to_cgroup(program: &OwnedFd, cgroup: &File) -> io::Result<()> {
    let descriptors = pair(cgroup.as_raw_fd().cast_unsigned(), program.as_raw_fd().cast_unsigned());
    // SAFETY: the request has no pointer.
    unsafe { call(PROG_ATTACH, &[descriptors, pair(CGROUP_DEVICE, F_ALLOW_MULTI)]) }.map(drop)
}

/// How many programs are attached to a link in the way of [`attach`].
pub fn attached_programs(link: u32) -> io::Result<usize> {
    // SAFETY: the request has no pointer.
    let (_, result) = unsafe { call(PROG_QUERY, &[pair(link, TCX_INGRESS)])? };
    Ok(result[3] as u32 as usize)
}

/// The family and the hook of each netfilter program on the machine. The kernel does not report their network namespaces.
pub fn netfilter_hooks() -> io::Result<Vec<(u32, u32)>> {
    let (mut hooks, mut id) = (Vec::new(), 0);
    loop {
        // SAFETY: the request has no pointer.
        id = match unsafe { call(LINK_GET_NEXT_ID, &[id]) } {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => return Ok(hooks),
            result => result?.1[0] >> 32,
        };
        // SAFETY: the request has no pointer, and the command returns a descriptor.
        let link = match unsafe { create(LINK_GET_FD_BY_ID, &[id]) } {
            // The attachment has ended, or has not begun yet.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EAGAIN)) => continue,
            result => result?,
        };
        // This is the start of `struct bpf_link_info`.
        let mut info = [0_u32; 8];
        let head = pair(link.as_raw_fd().cast_unsigned(), size_of_val(&info) as u32);
        // SAFETY: the pointer leads to as many bytes as stated. They are zero, so they name no further buffer.
        unsafe { call(OBJ_GET_INFO_BY_FD, &[head, info.as_mut_ptr().expose_provenance() as u64])? };
        hooks.extend((info[0] == LINK_TYPE_NETFILTER).then_some((info[4], info[5])));
    }
}

/// Attaches a program that accepts everything to a hook of IPv4, until the result is closed.
#[cfg(test)]
pub fn attach_to_netfilter(hook: u32) -> io::Result<OwnedFd> {
    const PROG_TYPE_NETFILTER: u32 = 32;
    const NETFILTER: u32 = 45;
    let mut code = Assembler::default();
    code.set_word(0, libc::NF_ACCEPT as u32);
    code.exit();
    let (head, license) = (pair(PROG_TYPE_NETFILTER, code.0.len() as u32), address(c"Apache-2.0".as_ptr()));
    let request = [head, address(code.0.as_ptr()), license, 0, 0, 0, 0, 0, pair(0, NETFILTER)];
    // SAFETY: the pointers lead to as many instructions as stated and to a C string. The command returns a descriptor.
    let program = unsafe { create(PROG_LOAD, &request)? };
    // No other function may have the same priority, which is the last field.
    let request = [program.as_raw_fd() as u64, NETFILTER.into(), pair(libc::NFPROTO_IPV4 as u32, hook), 77];
    // SAFETY: the request has no pointer, and the command returns a descriptor.
    unsafe { create(LINK_CREATE, &request) }
}

/// The result of a program for a frame that the loopback link receives. The frame goes nowhere.
#[cfg(test)]
pub fn run(program: &OwnedFd, frame: &[u8]) -> io::Result<i32> {
    const PROG_TEST_RUN: i32 = 10;
    // SAFETY: the pointer leads to as many bytes as stated, and the request has no place for an output.
    let (_, result) =
        unsafe { call(PROG_TEST_RUN, &[program.as_raw_fd() as u64, frame.len() as u64, address(frame.as_ptr())])? };
    Ok((result[0] >> 32) as i32)
}

/// Two fields of 32 bits.
fn pair(first: u32, second: u32) -> u64 {
    u64::from(first) | u64::from(second) << 32
}

fn address<T>(pointer: *const T) -> u64 {
    pointer.expose_provenance() as u64
}

/// # Safety
/// As for [`call`], and the command must return a new descriptor.
unsafe fn create(command: i32, request: &[u64]) -> io::Result<OwnedFd> {
    // SAFETY: the caller vouches for the request, and nothing else owns the descriptor.
    unsafe { Ok(OwnedFd::from_raw_fd(call(command, request)?.0)) }
}

/// # Safety
/// The pointers in the request must be valid for what the command reads and writes.
unsafe fn call(command: i32, request: &[u64]) -> io::Result<(i32, Attributes)> {
    let mut attributes = Attributes::default();
    attributes[..request.len()].copy_from_slice(request);
    // SAFETY: the attributes are live and as long as stated, and the caller vouches for their pointers.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, attributes.as_mut_ptr(), size_of::<Attributes>()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok((result as i32, attributes)) }
}
