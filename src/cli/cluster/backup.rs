//! `weft cluster backup`, and reading the file that it writes.

use std::{fs::File, io::Read, path::Path};

use anyhow::ensure;
use serde::Serialize;

use crate::{
    api::client::Client,
    cli::{error::CliError, output::Output},
    controller::Backup,
    daemon::founding::write_secret,
};

/// Larger files are refused. The limit is twenty times the size of 10,000 networks and 200,000 leases.
const FILE_MAX: u64 = 200 << 20;

#[derive(Debug, Serialize)]
struct WrittenBackup<'a> {
    file: &'a Path,
    members: usize,
    networks: usize,
}

pub(super) async fn run(client: &Client, output: Output, file: &Path) -> Result<(), CliError> {
    let shown = file.display();
    if file.metadata().is_ok_and(|existing| !existing.is_file()) {
        return Err(CliError::Usage(format!("{shown} is not a regular file")));
    }
    let backup = client.backup().await?;
    write_secret(file, &backup.file.0)
        .map_err(|error| anyhow::anyhow!("cannot write {shown}: {error}"))?;
    let (members, networks) = (backup.members, backup.networks);
    let written = WrittenBackup {
        file,
        members,
        networks,
    };
    output.answer(&written, |_| {
        format!("wrote {shown}; members: {members}, networks: {networks}\nit contains the private key of the CA: store it as a secret")
    })?;
    Ok(())
}

pub(super) fn read(file: &Path) -> anyhow::Result<Backup> {
    let mut bytes = Vec::new();
    File::open(file)?
        .take(FILE_MAX + 1)
        .read_to_end(&mut bytes)?;
    ensure!(
        bytes.len() as u64 <= FILE_MAX,
        "it is larger than {} MiB",
        FILE_MAX >> 20
    );
    Backup::decode(&bytes)
}
