//! `weft init`: initialises a cluster in a data directory, before any node runs.

use std::path::Path;

use serde::Serialize;
use weft_api::http::{
    pools::to_default_pools,
    types::{Code, Failure},
};
use weft_core::{
    allocator::Action,
    ipam::DefaultPools,
    model::{ClusterId, Name, NodeId},
};
use weft_daemon::{
    config::{Config, HostDefaults, PORT, Settings},
    founding::{ignore_configured_token, init_cluster, open, write_token_or_clear},
};

use super::{
    args::{GlobalArgs, InitArgs},
    error::CliError,
    output::{Output, print_notice},
    secret_file::check_token_file,
};

/// Result of `weft init`.
#[derive(Debug, Serialize)]
struct InitReport<'a> {
    cluster: ClusterId,
    node: NodeId,
    name: &'a Name,
    data_dir: &'a Path,
    token: String,
}

pub(super) async fn run(
    args: InitArgs,
    global: &GlobalArgs,
    output: Output,
) -> Result<(), CliError> {
    let (file, host) = (args.place.config.clone(), HostDefaults::here());
    let settings = Settings {
        layer: args.place.layer(global),
        ..Settings::default()
    };
    let settings = settings.with_file(file.as_deref(), &host)?;
    let config = Config::resolve(settings.layer, &host)?;
    settings.secret.resolve(&config, true)?;
    let pools = to_default_pools(&args.default_address_pool);
    if let Err(error) = pools.check() {
        return Err(CliError::Usage(error.to_string()));
    }
    if let Err(error) = pools.check_ranges() {
        return Err(CliError::Usage(error.to_string()));
    }
    if let Some(path) = &config.token_file {
        check_token_file(path)?;
    }
    let store = open(&config.data_dir).await?;
    if let Some(identity) = store.identity()? {
        let message = format!(
            "{} already belongs to node {} of cluster {}: start it with `weft up`",
            config.data_dir.display(),
            identity.name,
            identity.cluster
        );
        return Err(Failure::new(Code::Founded, message).into());
    }
    let member = config.member_settings();
    let life = member.lifetimes.certificate;
    let pools = (pools != DefaultPools::default()).then_some(Action::SetPools(pools));
    let encryption = args.encrypted.then_some(Action::EncryptByDefault);
    let settings = pools.into_iter().chain(encryption).collect();
    let (mut identity, token) = init_cluster(&store, config.name.clone(), (life, settings)).await?;
    ignore_configured_token(&store, &member, &mut identity)?;
    write_token_or_clear(&store, config.token_file.as_deref(), &token)?;
    let founded = InitReport {
        cluster: identity.cluster,
        node: identity.node,
        name: &identity.name,
        data_dir: &config.data_dir,
        token: token.to_string(),
    };
    output.answer(&founded, |founded| show(founded, file.as_deref()))?;
    if config.token.is_some() && !output.is_json() {
        print_notice(
            "the settings `token` and `join` belong to another cluster: you can remove them",
        );
    }
    Ok(())
}

fn show(founded: &InitReport<'_>, file: Option<&Path>) -> String {
    let is_of_service = file.is_none_or(|file| file == Path::new("/etc/weft.toml"))
        && founded.data_dir == Path::new("/var/lib/weft");
    if is_of_service && super::service_unit::is_installed() {
        return format!(
            "cluster {} is initialised; {} is its first node\n\nstart it:\n  systemctl enable --now weft\n\nthen add these lines to /etc/weft.toml on other hosts, and start them in the same way:\n  join = [\"HOST\"]\n  token = \"{}\"\n\nwhere HOST is this host",
            founded.cluster, founded.name, founded.token
        );
    }
    let file = file.map(|file| format!(" --config {}", file.display()));
    format!(
        "cluster {} is initialised; {} is its first node\n\nstart it:\n  weft up --data-dir {}{}\n\nthen add other nodes with:\n  weft up --join HOST:{PORT} --token {}\n\nwhere HOST is this host",
        founded.cluster,
        founded.name,
        founded.data_dir.display(),
        file.unwrap_or_default(),
        founded.token
    )
}
