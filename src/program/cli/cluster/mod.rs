//! `weft cluster`: the allocator, voters, certificate authority, backups, and recovery from permanent loss of quorum.

mod authority;
mod backup;
mod former_voters;
mod recover;
mod voters;

pub(super) use voters::waits;

use weft_api::{client::Client, http::cluster::StartAllocator};

use super::{args::ClusterCommand, error::CliError, output::Output};

pub(super) async fn run(
    client: &Client,
    output: Output,
    command: ClusterCommand,
) -> Result<(), CliError> {
    match command {
        ClusterCommand::StartAllocator {
            force,
            default_address_pool,
            encrypted,
        } => {
            let mut request = StartAllocator::default();
            request.force = force;
            request.encrypted = encrypted;
            request.pools = default_address_pool;
            start_allocator(client, output, &request).await
        }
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

async fn start_allocator(
    client: &Client,
    output: Output,
    request: &StartAllocator,
) -> Result<(), CliError> {
    let answer = client.start_allocator(request).await?;
    output.answer(&answer, |answer| {
        if answer.started {
            "the allocator has started on this node; `weft network create app` creates a network"
        } else {
            "the cluster has an allocator already"
        }
        .to_owned()
    })?;
    Ok(())
}
