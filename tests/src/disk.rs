//! A per-host disk that can be filled, made read-only or corrupted, or lose its power.
//!
//! The disk is an ext4 image on a loop device, mounted for example at shoal's data directory. Errors are therefore real (ENOSPC,
//! EROFS) and persist across a reboot. Without it, a host's data is in a plain directory, which is faster.

use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::namespace::Namespaces;
use crate::run;
use crate::wait::{require, secs, wait_for};

/// `EXT4_IOC_SHUTDOWN` from linux/ext4.h: stops all further writeback to the disk.
mod call {
    nix::ioctl_read!(shut_down, b'X', 125, u32);
}

/// `EXT4_GOING_FLAGS_NOLOGFLUSH`: neither the data nor the journal is flushed first.
const WITHOUT_FLUSH: u32 = 2;

/// An ext4 image and where it is mounted.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Disk {
    image: PathBuf,
    mount_point: PathBuf,
}

impl Disk {
    /// Creates an empty disk of `mib` MiB.
    pub fn make(image: &Path, mount_point: &Path, mib: u32) -> Result<Disk> {
        ensure!(mib >= 8, "a disk of {mib} MiB is too small for a file system: use 8 or more");
        fs::File::create(image)?.set_len(u64::from(mib) << 20)?;
        run::tool(["mkfs.ext4", "-q", "-F", "-m", "0", &image.to_string_lossy()])?;
        Ok(Disk { image: image.to_path_buf(), mount_point: mount_point.to_path_buf() })
    }

    /// Mounts the disk in a host's namespaces. It is unmounted when they are destroyed.
    pub fn mount(&self, host: &Namespaces) -> Result<()> {
        // Two loop devices on one file would corrupt it, so wait until the previous boot's device is released.
        let (image, mount_point) = (self.image.to_string_lossy(), self.mount_point());
        wait_for("the disk's old loop device to be released", secs(10), || {
            let used = run::tool(["losetup", "-j", &image])?;
            require(used.trim().is_empty(), used.trim())
        })?;
        host.tool(&["mount", "-o", "loop,errors=remount-ro,X-mount.mkdir", &image, &mount_point])?;
        Ok(())
    }

    /// Discards everything that the kernel has not written to the disk yet. All later calls fail, until it is mounted again.
    #[allow(unsafe_code, reason = "this ioctl has no safe wrapper")]
    pub(crate) fn cut_power(&self, host: &Namespaces) -> Result<()> {
        let root = fs::File::open(format!("/proc/{}/root{}", host.pid(), self.mount_point()))?;
        // The call would shut down any ext4, also the machine's own.
        let is_mounted = root.metadata()?.dev() != self.image.metadata()?.dev();
        ensure!(is_mounted, "{} is not mounted", self.mount_point());
        let mut flags = WITHOUT_FLUSH;
        // SAFETY: the descriptor is open, and the kernel reads one number.
        unsafe { call::shut_down(root.as_raw_fd(), &raw mut flags) }
            .with_context(|| format!("cannot shut down {}", self.mount_point()))?;
        Ok(())
    }

    /// Fills the disk completely.
    pub fn fill(&self, host: &Namespaces) -> Result<()> {
        let ballast = format!("of={}", self.ballast());
        let output = host.run(&["dd", "if=/dev/zero", &ballast, "bs=4k"], run::TOOL_TIMEOUT)?;
        let message = output.error_text();
        ensure!(message.contains("No space left"), "the disk could not be filled: {message}");
        Ok(())
    }

    /// Frees the space taken by [`Disk::fill`].
    pub fn free(&self, host: &Namespaces) -> Result<()> {
        host.tool(&["rm", "-f", &self.ballast()])?;
        Ok(())
    }

    /// Makes the disk read-only. The kernel refuses a remount while files are open for writing; in that case this
    /// triggers a file system error, which is how real disks become read-only.
    pub fn make_read_only(&self, host: &Namespaces) -> Result<()> {
        let mount_point = self.mount_point();
        if host.tool(&["mount", "-o", "remount,ro", &mount_point]).is_ok() {
            return Ok(());
        }
        let device = self.device(host)?;
        let trigger = format!("echo testbed > /sys/fs/ext4/{device}/trigger_fs_error");
        host.tool(&["sh", "-c", &trigger])?;
        let options = self.options(host)?;
        ensure!(is_read_only(&options), "the disk did not become read-only: {options}");
        Ok(())
    }

    /// Repairs the disk and remounts it writable, as an operator would. The disk must not be in use.
    pub fn make_writable(&self, host: &Namespaces) -> Result<()> {
        let (image, mount_point) = (self.image.to_string_lossy(), self.mount_point());
        host.tool(&["umount", &mount_point])
            .context("stop all processes that use the disk first")?;
        // 0: clean, 1: repaired; more: not repaired.
        let repaired = host.run(&["e2fsck", "-f", "-p", &image], run::TOOL_TIMEOUT)?;
        if !matches!(repaired.status.code(), Some(0 | 1)) {
            bail!("the disk could not be repaired: {}", repaired.error_text());
        }
        self.mount(host)
    }

    fn device(&self, host: &Namespaces) -> Result<String> {
        let source = host.tool(&["findmnt", "-n", "-o", "SOURCE", &self.mount_point()])?;
        Ok(source.trim().trim_start_matches("/dev/").to_string())
    }

    fn options(&self, host: &Namespaces) -> Result<String> {
        let mounts = host.tool(&["cat", "/proc/mounts"])?;
        let point = self.mount_point();
        let line = mounts.lines().find(|line| line.split(' ').nth(1) == Some(&point));
        let options = line.and_then(|line| line.split(' ').nth(3));
        Ok(options.with_context(|| format!("{point} is not mounted"))?.to_string())
    }

    fn mount_point(&self) -> String {
        self.mount_point.to_string_lossy().into_owned()
    }

    fn ballast(&self) -> String {
        self.mount_point.join("ballast").to_string_lossy().into_owned()
    }
}

/// Newer kernels report `emergency_ro` alongside `rw`; older ones report `ro`.
fn is_read_only(options: &str) -> bool {
    options.split(',').any(|option| matches!(option, "ro" | "emergency_ro"))
}
