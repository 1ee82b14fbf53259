//! A watchdog device as a FUSE file, with the kernel's rules. A real one would reset the machine that runs the tests.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::mount::{MntFlags, MsFlags, mount, umount2};

#[derive(Default)]
struct State {
    /// `None` while it is stopped.
    fed: Option<Instant>,
    seconds: u32,
    is_open: bool,
    may_stop: bool,
    resets: usize,
}

pub struct Watchdog {
    path: PathBuf,
    state: Arc<Mutex<State>>,
}

fn words(words: &[u32], length: usize) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_ne_bytes()).chain(std::iter::repeat(0)).take(length).collect()
}

impl State {
    /// The response to a request of linux/fuse.h.
    fn respond(&mut self, opcode: u32, body: &[u8]) -> Result<Vec<u8>, i32> {
        let word = |at: usize| u32::from_ne_bytes(body[at..at + 4].try_into().unwrap());
        Ok(match opcode {
            // INIT
            26 => words(&[7, 31, 0, 0, 0, 4096], 64),
            // GETATTR
            3 => [words(&[0, 0, 0, 0, 1], 76), words(&[0o100_600, 1], 28)].concat(),
            // OPEN, for direct I/O
            14 if self.is_open => return Err(libc::EBUSY),
            14 => {
                (self.is_open, self.may_stop, self.fed) = (true, false, self.fed.or(Some(Instant::now())));
                words(&[0, 0, 1], 16)
            }
            // WRITE
            16 => {
                (self.may_stop, self.fed) = (body[40..].contains(&b'V'), Some(Instant::now()));
                words(&[word(16)], 8)
            }
            // RELEASE
            18 => {
                (self.is_open, self.fed) = (false, self.fed.filter(|_| !self.may_stop).map(|_| Instant::now()));
                Vec::new()
            }
            // IOCTL: WDIOC_GETSUPPORT, then WDIOC_SETTIMEOUT
            39 if word(12) == 0x8028_5700 => words(&[0, 0, 0, 0, 0x8180], 56),
            39 if word(12) == 0xc004_5706 => {
                (self.seconds, self.fed) = (word(32), Some(Instant::now()));
                words(&[0, 0, 0, 0, self.seconds], 20)
            }
            _ => return Err(libc::ENOSYS),
        })
    }
}

impl Watchdog {
    /// Calls `reset` whenever it expires.
    pub fn new(path: PathBuf, reset: impl Fn() + Send + 'static) -> Watchdog {
        File::create(&path).unwrap();
        let mut fuse = File::options().read(true).write(true).open("/dev/fuse").unwrap();
        let options = format!("fd={},rootmode=100000,user_id=0,group_id=0", fuse.as_raw_fd());
        mount(Some("watchdog"), &path, Some("fuse"), MsFlags::empty(), Some(&*options)).unwrap();
        let state = Arc::new(Mutex::new(State { seconds: 60, ..State::default() }));
        let (served, timed) = (state.clone(), Arc::downgrade(&state));
        std::thread::spawn(move || {
            let mut request = vec![0; 1 << 16];
            while let Ok(length) = fuse.read(&mut request) {
                let opcode = u32::from_ne_bytes(request[4..8].try_into().unwrap());
                let response = served.lock().unwrap().respond(opcode, &request[40..length]);
                let (error, body) = response.map_or_else(|errno| (-errno, Vec::new()), |body| (0, body));
                let head = words(&[u32::try_from(16 + body.len()).unwrap(), error.cast_unsigned()], 8);
                // Some requests take no response.
                let _ = fuse.write(&[&head, &request[8..16], &body].concat());
            }
        });
        std::thread::spawn(move || {
            while let Some(state) = timed.upgrade() {
                let is_due = |state: &mut State| {
                    let seconds = state.seconds;
                    state.fed.take_if(|fed| fed.elapsed().as_secs() >= seconds.into()).is_some()
                };
                if is_due(&mut state.lock().unwrap()) {
                    reset();
                    state.lock().unwrap().resets += 1;
                }
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        Watchdog { path, state }
    }

    pub fn runs(&self) -> bool {
        self.state.lock().unwrap().fed.is_some()
    }

    pub fn resets(&self) -> usize {
        self.state.lock().unwrap().resets
    }

    pub fn power_off(&self) {
        self.state.lock().unwrap().fed = None;
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.power_off();
        let _ = umount2(&self.path, MntFlags::MNT_DETACH);
    }
}
