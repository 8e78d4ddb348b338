//! Two system calls that have no safe wrapper: one creates a virtual network interface, and the
//! other shuts down a file system.
//!
//! **Invariant:** this is the only file of the crate that contains `unsafe`.
#![allow(
    unsafe_code,
    reason = "both are ioctls on a descriptor that is open, with a structure that lives as long as \
              the call"
)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

/// `TUNSETIFF` of `linux/if_tun.h`.
const TUNSETIFF: nix::sys::ioctl::ioctl_num_type = 0x4004_54ca;
/// `EXT4_GOING_FLAGS_NOLOGFLUSH` of `ext4.h`: neither data nor the journal are written any more.
const NO_LOG_FLUSH: u32 = 2;

mod calls {
    nix::ioctl_write_ptr_bad!(tun_set_iff, super::TUNSETIFF, libc::ifreq);
    // `EXT4_IOC_SHUTDOWN`; XFS and others have it under the same number as `FS_IOC_GOINGDOWN`.
    nix::ioctl_read!(going_down, b'X', 125, u32);
}

/// Creates a TUN interface in this thread's network namespace. The interface receives the packets
/// written to the returned file, and the packets that it sends are read from that file. Closing the
/// file removes the interface.
///
/// # Errors
/// If a system call fails.
pub fn network_card(name: &str) -> io::Result<File> {
    let card = File::options().read(true).write(true).open("/dev/net/tun")?;
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru {
            ifru_flags: (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short,
        },
    };
    for (to, byte) in request.ifr_name.iter_mut().take(libc::IFNAMSIZ - 1).zip(name.bytes()) {
        *to = byte as libc::c_char;
    }
    // SAFETY: the descriptor is open, and the kernel reads and writes one ifreq, which outlives the
    // call.
    unsafe { calls::tun_set_iff(card.as_raw_fd(), &request) }?;
    Ok(card)
}

/// Simulates a power cut on an ext4 file system. No further write reaches its device, not even to
/// the journal. Processes that still use it get `EIO`, and unsynced data is gone when it is mounted
/// again.
///
/// # Errors
/// If a system call fails.
pub fn cut_power(mounted_at: &Path) -> io::Result<()> {
    let root = File::open(mounted_at)?;
    let mut flags = NO_LOG_FLUSH;
    // SAFETY: the descriptor is open, and the kernel reads one u32, which outlives the call.
    unsafe { calls::going_down(root.as_raw_fd(), &mut flags) }?;
    Ok(())
}
