//! How full an image is, and what the operator is told about that.

use std::io;

use nix::sys::statvfs::{FsFlags, statvfs};
use shoal_model::spec::volume_size::SIZE;
use shoal_volume_sync::btrfs::{self, Allocation};

use super::Image;

/// The state of a mounted image, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    size: u64,
    /// Counts only the space for data, and drops to 0 without warning when that for metadata runs out.
    available: u64,
    allocation: Allocation,
    is_read_only: bool,
}

impl Usage {
    pub(super) fn read(image: &Image) -> io::Result<Self> {
        let stats = statvfs(&image.dir)?;
        Ok(Self {
            size: stats.blocks() * stats.fragment_size(),
            available: stats.blocks_available() * stats.fragment_size(),
            allocation: btrfs::read_allocation(&image.dir)?,
            is_read_only: stats.flags().contains(FsFlags::ST_RDONLY),
        })
    }

    pub(super) fn warning(&self) -> Option<String> {
        let Allocation { allocated, metadata, metadata_used } = self.allocation;
        // Chunks that have held data are not used for metadata unless they become completely empty.
        let metadata_limit = metadata + self.size.saturating_sub(allocated);
        let problem = if self.available < self.size / 5 {
            "its image is more than 80% full"
        } else if metadata_used > metadata_limit / 5 * 4 {
            "its image's space for metadata is more than 80% full"
        } else {
            return None;
        };
        Some(format!("{problem}: raise the label or annotation {SIZE}"))
    }

    /// Why the image does not accept writes. A standby's image is full whenever a round does not fit, which its stream reports.
    pub(super) fn write_problem(&self, is_standby: bool) -> Option<String> {
        if self.is_read_only {
            return Some("its image has become read-only: correct the fault that `dmesg` shows, and reboot the host".to_owned());
        }
        if !is_standby && self.available < self.size / 100 {
            return Some(format!(
                "its image is full, so writes fail: raise the label or annotation {SIZE}"
            ));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An image of 1 GiB whose metadata has 120 MiB.
    fn usage(available_mib: u64, allocated_mib: u64, metadata_used_mib: u64) -> Usage {
        let allocation = Allocation {
            allocated: allocated_mib << 20,
            metadata: 120 << 20,
            metadata_used: metadata_used_mib << 20,
        };
        Usage { size: 1 << 30, available: available_mib << 20, allocation, is_read_only: false }
    }

    #[test]
    fn data_and_metadata_each_have_a_warning() {
        assert_eq!(usage(670, 1_023, 90).warning(), None);
        assert!(usage(200, 1_023, 20).warning().unwrap().starts_with("its image is more than 80%"));
        assert!(usage(670, 1_023, 100).warning().unwrap().contains("metadata"));
        assert_eq!(usage(670, 500, 119).warning(), None, "the metadata can get another chunk");
    }

    #[test]
    fn writes_fail_in_a_full_image_only_on_the_writer() {
        let full = usage(0, 1_023, 20);
        assert!(full.write_problem(false).unwrap().contains("writes fail"));
        assert_eq!(full.write_problem(true), None);
        let read_only = Usage { is_read_only: true, ..full };
        assert!(read_only.write_problem(true).unwrap().contains("read-only"));
    }
}
