//! The kernel's watchdog device (Documentation/watchdog/watchdog-api.rst).
//!
//! Opening it starts the timer. Closing it, also by the end of the process, feeds it once more and leaves it running.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::errno::Errno;
use nix::sys::ioctl::ioctl_num_type;
use nix::sys::stat::{major, minor};

/// `WDIOF_SETTIMEOUT` and `WDIOF_MAGICCLOSE`. Without the second, a crash of the agent would stop the timer.
const REQUIRED_OPTIONS: u32 = 0x80 | 0x100;
/// The numbers of `/dev/watchdog`, which is another name for the first watchdog.
const FIRST_DEVICE: (u64, u64) = (10, 130);

/// `struct watchdog_info`.
#[repr(C)]
#[derive(Default)]
struct Info {
    options: u32,
    firmware_version: u32,
    identity: [u8; 32],
}

const GET_SUPPORT: ioctl_num_type = nix::request_code_read!(b'W', 0, size_of::<Info>());
const SET_TIMEOUT: ioctl_num_type = nix::request_code_readwrite!(b'W', 6, size_of::<i32>());

/// Why a watchdog cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum WatchdogError {
    /// A call has failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The kernel's `nowayout`.
    #[error("it could never be stopped again (nowayout)")]
    Unstoppable,
    /// It lacks one of the required options.
    #[error("its driver has no adjustable timeout, or stops it when the process dies")]
    Unsuitable,
    /// It has refused the timeout, or shortened it.
    #[error("it does not support a timeout of {0} s")]
    Timeout(u16),
}

/// An open, running watchdog.
#[derive(Debug)]
pub struct Watchdog(File);

impl Watchdog {
    /// Starts a watchdog that is stopped. Returns its timeout, which the driver may have rounded up.
    ///
    /// # Errors
    /// It is left stopped.
    pub fn start(path: &Path, seconds: u16) -> Result<(Self, u16), WatchdogError> {
        let device = std::fs::metadata(path)?.rdev();
        let attributes = match (major(device), minor(device)) {
            FIRST_DEVICE => "/sys/class/watchdog/watchdog0".to_owned(),
            (major, minor) => format!("/sys/dev/char/{major}:{minor}"),
        };
        if std::fs::read_to_string(format!("{attributes}/nowayout")).is_ok_and(|text| text.trim() == "1") {
            return Err(WatchdogError::Unstoppable);
        }
        let (watchdog, mut info) = (Self::open(path)?, Info::default());
        // SAFETY: the request writes one `watchdog_info`, which `Info` is. A file that does not know it is not written to.
        Errno::result(unsafe { nix::libc::ioctl(watchdog.0.as_raw_fd(), GET_SUPPORT, &raw mut info) })
            .map_err(io::Error::from)?;
        match watchdog.configure(info.options, seconds) {
            Ok(seconds) => Ok((watchdog, seconds)),
            Err(error) => watchdog.stop().map_err(Into::into).and(Err(error)),
        }
    }

    /// Opens one that an earlier process has left running.
    ///
    /// # Errors
    /// Another process has it open, or it is gone.
    pub fn open(path: &Path) -> io::Result<Self> {
        File::options().write(true).open(path).map(Self)
    }

    fn configure(&self, options: u32, seconds: u16) -> Result<u16, WatchdogError> {
        if options & REQUIRED_OPTIONS != REQUIRED_OPTIONS {
            return Err(WatchdogError::Unsuitable);
        }
        let mut actual = i32::from(seconds);
        // SAFETY: the request reads and writes one int.
        let result = Errno::result(unsafe { nix::libc::ioctl(self.0.as_raw_fd(), SET_TIMEOUT, &raw mut actual) });
        let actual = result.ok().and_then(|_| u16::try_from(actual).ok());
        actual.filter(|actual| *actual >= seconds).ok_or(WatchdogError::Timeout(seconds))
    }

    /// Restarts the timer.
    ///
    /// # Errors
    /// The driver has failed.
    pub fn feed(&mut self) -> io::Result<()> {
        self.0.write_all(b"\0")
    }

    /// Stops the timer.
    ///
    /// # Errors
    /// The driver has failed, and the timer runs.
    pub fn stop(mut self) -> io::Result<()> {
        self.0.write_all(b"V")
    }
}
