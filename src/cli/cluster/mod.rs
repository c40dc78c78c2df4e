//! `weft cluster`: voters, certificate authority, backups, and recovery from permanent loss of quorum.

mod authority;
mod backup;
mod recover;
mod voters;

pub(super) use voters::waits;

use weft_api::client::Client;

use super::{args::ClusterCommand, error::CliError, output::Output};

pub(super) async fn run(
    client: &Client,
    output: Output,
    command: ClusterCommand,
) -> Result<(), CliError> {
    match command {
        ClusterCommand::Voters => voters::run(client, output).await,
        ClusterCommand::Authority => authority::show(client, output).await,
        ClusterCommand::RotateCa { now } => authority::rotate(client, output, now).await,
        ClusterCommand::Backup { file } => backup::run(client, output, &file).await,
        ClusterCommand::Restore { file, recovery } => {
            recover::restore(&file, recovery, output).await
        }
        ClusterCommand::Recover(recovery) => recover::run(recovery, output).await,
    }
}
