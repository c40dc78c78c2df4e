//! Finds the program that has a port of this host, in `/proc`.

use std::{collections::BTreeSet, fs, path::PathBuf};

use weft_core::model::Port;

/// Returns the name and the id of a process with a socket on this port. It blocks.
pub fn find(port: Port) -> Option<String> {
    let tables = ["", "6"].map(|family| format!("/proc/self/net/{}{family}", port.protocol));
    let tables = tables.map(|path| fs::read_to_string(path).unwrap_or_default());
    let local_port = format!(":{:04X}", port.number);
    let sockets = tables
        .iter()
        .flat_map(|table| table.lines())
        .filter_map(|line| {
            let mut columns = line.split_whitespace();
            let (address, inode) = (columns.nth(1)?, columns.nth(7)?);
            address
                .ends_with(&local_port)
                .then(|| PathBuf::from(format!("socket:[{inode}]")))
        });
    let sockets: BTreeSet<PathBuf> = sockets.collect();
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid: u32 = process.file_name().to_str()?.parse().ok()?;
        let files = fs::read_dir(process.path().join("fd")).ok()?.flatten();
        let mut targets = files.filter_map(|file| fs::read_link(file.path()).ok());
        targets.find(|target| sockets.contains(target))?;
        let name = fs::read_to_string(process.path().join("comm")).ok()?;
        Some(format!("{} (process {pid})", name.trim()))
    })
}
