//! The memory of a process.

use std::fs;

use anyhow::Context;

/// Resident bytes of a process.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessMemory {
    /// All of them, with the pages of the program.
    pub resident: u64,
    /// Those that belong to no file. `RssAnon` would include the relocated pages of the program, which grow with its size.
    pub allocated: u64,
}

impl ProcessMemory {
    /// Adds up the mappings of a process.
    pub fn of(pid: u32) -> anyhow::Result<Self> {
        let mappings = fs::read_to_string(format!("/proc/{pid}/smaps"))?;
        let (mut memory, mut is_file) = (Self::default(), false);
        for line in mappings.lines() {
            match Vec::from_iter(line.split_whitespace())[..] {
                ["Rss:", kibibytes, "kB"] => {
                    let bytes = kibibytes.parse::<u64>().context("invalid size")? * 1_024;
                    memory.resident += bytes;
                    memory.allocated += if is_file { 0 } else { bytes };
                }
                [range, _, _, _, inode, ..] if range.contains('-') => is_file = inode != "0",
                _ => {}
            }
        }
        Ok(memory)
    }
}
