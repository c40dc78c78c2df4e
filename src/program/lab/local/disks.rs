//! Disks of the nodes, which can become full or be lost.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::PathBuf,
};

use nix::mount::{MsFlags, mount};

use super::LocalCluster;

/// Options of each disk. It uses memory only for its content.
const OPTIONS: &str = "size=256m,mode=700";
/// The file that fills a disk.
const FILLER: &str = "filler";

impl LocalCluster {
    /// Gives each node a disk of its own. Call it after [`Self::connect`], and before the nodes start.
    pub(crate) fn mount_disks(&self) -> io::Result<()> {
        for index in 0..self.len() {
            let disk = self.disk(index);
            fs::create_dir(&disk)?;
            mount(
                Some("tmpfs"),
                &disk,
                Some("tmpfs"),
                MsFlags::empty(),
                Some(OPTIONS),
            )?;
        }
        Ok(())
    }

    /// Uses all free space of a disk.
    pub(crate) fn fill_disk(&self, index: usize) -> io::Result<()> {
        let mut file = File::create(self.disk(index).join(FILLER))?;
        let block = vec![7; 1 << 20];
        loop {
            match file.write_all(&block) {
                Err(error) if error.kind() == io::ErrorKind::StorageFull => return Ok(()),
                written => written?,
            }
        }
    }

    /// Undoes [`Self::fill_disk`].
    pub(crate) fn free_disk(&self, index: usize) -> io::Result<()> {
        fs::remove_file(self.disk(index).join(FILLER))
    }

    /// Deletes all data of a stopped node.
    pub(crate) fn erase_disk(&self, index: usize) -> io::Result<()> {
        self.nodes[index].files.erase_data()
    }

    fn disk(&self, index: usize) -> PathBuf {
        self.nodes[index].files.data()
    }
}
