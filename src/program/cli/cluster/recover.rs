//! `weft cluster recover` and `weft cluster restore`: both make the node in a data directory the only voter, while no daemon runs.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use serde::Serialize;
use weft_api::http::types::{Code, Failure};
use weft_core::{
    diagnosis::list,
    model::{Hlc, Name, NodeId},
    policy::NetworkPolicy,
    wire::codec,
};
use weft_daemon::{
    config::{Config, HostDefaults, Layer},
    founding, recovery,
};
use weft_raft::{RecoverError, Recovery};
use weft_transport::clock;

use super::{backup, former_voters::warn_of_running};
use crate::{args::RecoveryArgs, error::CliError, output::Output, status::show_duration};

/// Result of a recovery, or of its preview.
#[derive(Debug, Serialize)]
struct RecoveryReport {
    /// The node that is the only voter.
    node: NodeId,
    name: Name,
    /// Position of the last entry in its Raft log.
    term: u64,
    index: u64,
    networks: usize,
    leases: usize,
    /// The networks that enforce no policy in this state.
    unenforced: Vec<Name>,
    /// Nodes that are, or would be, removed from the cluster.
    removed: Vec<OtherVoter>,
    /// Other voters and learners that stay members and receive the log again.
    kept: Vec<OtherVoter>,
    /// Whether the cluster needs a recovery.
    needed: bool,
    /// Whether the recovery was performed.
    done: bool,
    #[serde(skip)]
    has_tokens: bool,
}

impl RecoveryReport {
    fn removed_voters(&self) -> impl Iterator<Item = (NodeId, Name)> {
        let voters = self.removed.iter();
        voters.filter_map(|voter| Some((voter.node, voter.name.clone()?)))
    }
}

#[derive(Debug, Serialize)]
struct OtherVoter {
    node: NodeId,
    name: Option<Name>,
}

pub(super) async fn run(args: RecoveryArgs, output: Output) -> Result<(), CliError> {
    let config = config(&args)?;
    if !config.data_dir.is_dir() {
        return Err(no_log_error(&config));
    }
    let store = founding::open(&config.data_dir).await?;
    let Some(identity) = store.identity()? else {
        return Err(no_log_error(&config));
    };
    let found = Recovery::inspect(&store, identity.node).map_err(refused)?;
    let keep = find_kept_voters(&found, &args.keep)?;
    let mut answer = describe(&found, identity.name, &keep);
    let members: Option<Vec<_>> = store.members()?.and_then(|list| codec::decode(&list).ok());
    warn_of_running(answer.removed_voters(), &members.unwrap_or_default()).await;
    // The data of the only voter may be from a backup.
    if args.yes && (!found.is_recovered() || store.is_copy()?) {
        recovery::recover(found, &store, &keep, Hlc::default()).map_err(refused)?;
        (answer.needed, answer.done) = (true, true);
    }
    output.answer(&answer, show)?;
    confirmed(&answer)
}

pub(super) async fn restore(
    file: &Path,
    args: RecoveryArgs,
    output: Output,
) -> Result<(), CliError> {
    let config = config(&args)?;
    let unusable = |error| CliError::Usage(format!("cannot restore {}: {error:#}", file.display()));
    let backup = backup::read(file).map_err(unusable)?;
    let age = Duration::from_millis(clock::wall().0.saturating_sub(backup.header.made.0));
    let life = config.member_settings().lifetimes.certificate;
    let former = (backup.header.node, backup.header.name.clone());
    let former_members = backup.header.members.clone();
    let (found, identity, members) = recovery::successor(backup, life).map_err(unusable)?;
    let keep = find_kept_voters(&found, &args.keep)?;
    let store = founding::open(&config.data_dir).await?;
    if let Some(existing) = store.identity()? {
        let message = format!(
            "{} has the data of node {}: use `weft cluster recover` if that is newer than the backup, or move the directory away",
            config.data_dir.display(),
            existing.name
        );
        return Err(Failure::new(Code::Founded, message).into());
    }
    let mut answer = describe(&found, identity.name.clone(), &keep);
    (answer.needed, answer.done) = (true, args.yes);
    warn_of_running(answer.removed_voters().chain([former]), &former_members).await;
    if args.yes {
        // The identity is written last, so an interrupted restore can be repeated.
        store.clear()?;
        let founding = found.state().founding();
        recovery::recover(found, &store, &keep, Hlc::default()).map_err(refused)?;
        store.set_members(&codec::encode(&members))?;
        match founding {
            Some(id) if store.founding().adopt(id) => store.set_identity_with_secret(&identity)?,
            Some(_) => {
                return Err(
                    anyhow::anyhow!("the data directory has another allocator: empty it").into(),
                );
            }
            None => store.set_identity(&identity)?,
        }
    }
    let age = show_duration(age);
    output.answer(&answer, |answer| {
        format!("the backup is {age} old\n{}", show(answer))
    })?;
    confirmed(&answer)
}

fn config(args: &RecoveryArgs) -> Result<Config, CliError> {
    let layer = Layer {
        data_dir: args.data_dir.clone(),
        ..Layer::default()
    };
    let host = HostDefaults::here();
    Ok(Config::resolve(
        layer.with_file(args.config.as_deref(), &host)?,
        &host,
    )?)
}

fn confirmed(answer: &RecoveryReport) -> Result<(), CliError> {
    if answer.needed && !answer.done {
        let message = "no changes were made; if the other voters are permanently lost, run it again with --yes";
        return Err(CliError::Usage(message.to_owned()));
    }
    Ok(())
}

fn no_log_error(config: &Config) -> CliError {
    CliError::Usage(format!(
        "{} is not a data directory of a node; pass the one of a surviving voter with --data-dir",
        config.data_dir.display()
    ))
}

fn refused(error: RecoverError) -> CliError {
    let code = match error {
        RecoverError::Store(store) => return store.into(),
        RecoverError::Load(_) | RecoverError::Hole(_) => Code::Failed,
        RecoverError::NoLog | RecoverError::NoVoter(_) => Code::Invalid,
        RecoverError::Removed => Code::Removed,
        RecoverError::NotVoting(_) => Code::NoSuchMember,
    };
    Failure::new(code, error.to_string()).into()
}

/// Finds the voters that `--keep` names.
fn find_kept_voters(found: &Recovery, named: &[String]) -> Result<BTreeSet<NodeId>, CliError> {
    let members = found.state().members();
    let find = |text: &String| {
        let id = text.parse::<NodeId>().ok();
        let mut others = found.others().iter();
        let other = others.find(|node| {
            let name = members.get(node).map(|member| member.name.as_str());
            id == Some(**node) || name == Some(text.as_str())
        });
        other.copied().ok_or_else(|| {
            let message = format!("{text} is not one of the other voters; omit it from --keep");
            CliError::from(Failure::new(Code::NoSuchMember, message))
        })
    };
    named.iter().map(find).collect()
}

fn describe(found: &Recovery, name: Name, keep: &BTreeSet<NodeId>) -> RecoveryReport {
    let state = found.state();
    let names: BTreeMap<NodeId, Name> = state
        .members()
        .iter()
        .map(|(node, member)| (*node, member.name.clone()))
        .collect();
    let lost = found.lost(keep);
    let of = |kept: bool| -> Vec<OtherVoter> {
        let others = found.others().iter().copied();
        let such = others.filter(|node| lost.contains(node) != kept);
        let other = |node| OtherVoter {
            node,
            name: names.get(&node).cloned(),
        };
        such.map(other).collect()
    };
    let (term, index) = found.reach();
    let networks = state.networks().values();
    let unenforced = networks.filter(|network| !NetworkPolicy::of(network).is_enforced());
    RecoveryReport {
        node: found.node(),
        name,
        term,
        index,
        networks: state.networks().len(),
        leases: state.blocks().count(),
        unenforced: unenforced.map(|network| network.name.clone()).collect(),
        removed: of(false),
        kept: of(true),
        needed: !found.is_done(),
        done: false,
        has_tokens: state.founding().is_none(),
    }
}

fn show(recovered: &RecoveryReport) -> String {
    let RecoveryReport { name, node, .. } = recovered;
    if !recovered.needed {
        return format!("{name} ({node}) is the only voter already; no recovery is needed");
    }
    let mut has = format!(
        "its log ends at term {}, entry {}: {} networks, {} leases",
        recovered.term, recovered.index, recovered.networks, recovered.leases
    );
    if !recovered.unenforced.is_empty() {
        has += &format!(
            "\nit enforces no policy in {}; a later policy returns only if a surviving node has it",
            list(&recovered.unenforced)
        );
    }
    if recovered.done {
        let next = if recovered.has_tokens {
            "start it with `weft up`; other nodes become voters automatically, and `weft token` shows the new join token"
        } else {
            "start it with `weft up` and the secret; other nodes become voters automatically"
        };
        return format!(
            "{name} ({node}) is now the only voter; {has}\nremoved from the cluster: {}\n{}\n{next}",
            names(&recovered.removed),
            show_kept_voters(&recovered.kept)
        );
    }
    format!(
        "{name} ({node}) would become the only voter; {has}\nwould be removed from the cluster: {}\n{}",
        names(&recovered.removed),
        show_kept_voters(&recovered.kept)
    )
}

fn show_kept_voters(kept: &[OtherVoter]) -> String {
    if kept.is_empty() {
        return "all other members stay".to_owned();
    }
    format!("{} and all other members stay", names(kept))
}

fn names(others: &[OtherVoter]) -> String {
    let shown: Vec<String> = others
        .iter()
        .map(|other| match &other.name {
            Some(name) => format!("{name} ({})", other.node),
            None => other.node.to_string(),
        })
        .collect();
    if shown.is_empty() {
        "none".to_owned()
    } else {
        shown.join(", ")
    }
}
