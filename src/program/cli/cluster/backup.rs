//! `weft cluster backup`, and reading the file that it writes.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use anyhow::ensure;
use serde::Serialize;
use weft_api::client::Client;
use weft_controller::Backup;
use weft_daemon::write_secret;

use crate::{
    error::CliError,
    output::Output,
    secret_file::{check_replaceable, is_standard_output, is_standard_stream},
};

/// Larger files are refused. The limit is twenty times the size of 10,000 networks and 200,000 leases.
const FILE_MAX: u64 = 200 << 20;
/// The beginning of a backup of any version.
const BEGINNING: &[u8] = b"weft backup ";

#[derive(Debug, Serialize)]
struct WrittenBackup<'a> {
    file: &'a Path,
    members: usize,
    networks: usize,
}

pub(super) async fn run(client: &Client, output: Output, file: &Path) -> Result<(), CliError> {
    let shown = file.display();
    if is_standard_output(file)? {
        let backup = client.backup().await?;
        // Not as an `io::Error`: a closed pipe would count as success.
        let written = output.bytes(&backup.file.0);
        return Ok(written.map_err(|error| anyhow::anyhow!("cannot write the backup: {error}"))?);
    }
    check_replaceable(file, "backup of Weft", BEGINNING)?;
    let backup = client.backup().await?;
    write_secret(file, &backup.file.0)
        .map_err(|error| anyhow::anyhow!("cannot write {shown}: {error}"))?;
    let (members, networks) = (backup.members, backup.networks);
    let written = WrittenBackup {
        file,
        members,
        networks,
    };
    let keys = match Backup::decode(&backup.file.0) {
        Ok(Backup {
            secret_cluster: Some(_),
            ..
        }) => "it contains no keys: keep the secret of the cluster too",
        Ok(_) | Err(_) => "it contains the private key of the CA: store it as a secret",
    };
    output.answer(&written, |_| {
        format!("wrote {shown}; members: {members}, networks: {networks}\n{keys}")
    })?;
    Ok(())
}

pub(super) fn read(file: &Path) -> anyhow::Result<Backup> {
    let mut bytes = Vec::new();
    let input: Box<dyn Read> = if is_standard_stream(file) {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(file)?)
    };
    input.take(FILE_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(
        bytes.len() as u64 <= FILE_MAX,
        "it is larger than {} MiB",
        FILE_MAX >> 20
    );
    Backup::decode(&bytes)
}
