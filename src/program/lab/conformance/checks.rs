//! How each rule is checked.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use anyhow::{Context, anyhow, bail, ensure};
use serde_json::{Value, json};
use weft_api::{client::ClientError, http::types::UpdateNetwork};
use weft_driver::means_already_exists;

use super::{
    CheckOptions, NODES,
    kernel::{self, KernelObject},
    network::CheckedNetwork,
    plugin::{NodePlugin, PluginCommand, RecordedCall, field},
    rules::{DriverRule, RuleOutcome},
};
use crate::{
    cluster::{
        LabCluster,
        recovery::{RECOVERED_WITHIN, until, until_recovered},
    },
    error::ToolFailure,
    faults::{FaultKind, injector::FaultInjector},
    files,
    plugin_socket::PluginReply,
};

/// The node that fails.
const LAST: usize = NODES - 1;
/// The calls that create an object on a node.
const CREATIONS: [&str; 3] = ["CreateNetwork", "CreateEndpoint", "Join"];
/// Number of checks of a plugin after which the entries would be gone if it had not confirmed an endpoint.
const CHECKS_WHILE_AWAY: usize = 7;

/// Number of calls of the plugin that one request to a daemon may need.
const STEPS_PER_CALL: u32 = 4;

/// The protocols and capabilities of a plugin.
#[derive(Default)]
pub(super) struct PluginFeatures {
    pub(super) is_network: bool,
    pub(super) is_ipam: bool,
    has_tables: bool,
    is_global: bool,
    connects_nodes: bool,
    checks_endpoints: bool,
    updates_networks: bool,
    has_cluster_tables: bool,
}

/// A cluster with the plugin on each node.
pub(super) struct PluginCheck<'a> {
    pub(super) cluster: &'a mut LabCluster,
    pub(super) command: &'a PluginCommand,
    pub(super) options: &'a CheckOptions,
    pub(super) plugins: Vec<NodePlugin>,
    injector: FaultInjector,
    pub(super) features: PluginFeatures,
    /// Whether Join returns an interface.
    pub(super) has_interfaces: bool,
    /// Whether the rule about traffic holds, so that the later ones can use pings.
    pub(super) checks_traffic: bool,
    /// The number of networks and of endpoints so far.
    pub(super) created: u8,
    pub(super) created_endpoints: u32,
}

impl PluginFeatures {
    pub(super) fn exchanges_entries(&self) -> bool {
        self.has_tables && self.connects_nodes
    }

    /// Returns whether Weft gives the plugin anything with which its nodes could agree.
    pub(super) fn spans_nodes(&self) -> bool {
        self.connects_nodes && (self.has_tables || self.is_global)
    }
}

impl<'a> PluginCheck<'a> {
    /// Starts the nodes.
    pub(super) async fn start(
        cluster: &'a mut LabCluster,
        command: &'a PluginCommand,
        options: &'a CheckOptions,
    ) -> anyhow::Result<Self> {
        cluster.start_all().await?;
        until_recovered(cluster)
            .await
            .context("the cluster does not start")?;
        cluster.extend_calls(options.timeout * STEPS_PER_CALL);
        Ok(Self {
            plugins: (0..NODES)
                .map(|node| NodePlugin::new(cluster, node, &command.name, options.timeout))
                .collect(),
            cluster,
            command,
            options,
            injector: FaultInjector::default(),
            features: PluginFeatures::default(),
            has_interfaces: false,
            checks_traffic: false,
            created: 0,
            created_endpoints: 0,
        })
    }

    /// Checks a rule. An error is a failure of the cluster, not of the plugin.
    pub(super) async fn check(&mut self, rule: DriverRule) -> anyhow::Result<RuleOutcome> {
        if let Some(reason) = self.reason_to_skip(rule) {
            return Ok(RuleOutcome::Skipped(reason.to_owned()));
        }
        let known: Vec<usize> = self
            .plugins
            .iter()
            .map(|plugin| plugin.calls().len())
            .collect();
        let first_network = self.created + 1;
        let result = Box::pin(self.execute(rule)).await;

        let calls = self.plugins.iter().zip(known).enumerate();
        let calls = calls.flat_map(|(node, (plugin, known))| {
            plugin
                .calls()
                .into_iter()
                .skip(known)
                .map(move |call| (node + 1, call))
        });
        let refused: Vec<_> = calls
            .filter(|(_, call)| matches!(call.reply, PluginReply::Refused(_)))
            .collect();
        let is_wrong = |(_, call): &&(usize, RecordedCall)| {
            call.has_failed || (rule == DriverRule::Order && call.method != "EventNotify")
        };
        let outcome = match (refused.iter().find(is_wrong), result) {
            (Some((node, call)), _) => RuleOutcome::Broken(format!("on n{node}, {call}")),
            (None, Err(error)) if ToolFailure::explains(&error) => {
                RuleOutcome::NotJudged(format!("{error:#}"))
            }
            (None, Err(error)) => {
                let text = format!("{error:#}");
                let last = refused
                    .last()
                    .filter(|(_, call)| !text.contains(&call.method));
                RuleOutcome::Broken(last.map_or(text.clone(), |(node, call)| {
                    format!("{text}; on n{node}, {call}")
                }))
            }
            (None, Ok(outcome)) => outcome,
        };
        if !(rule.is_essential() && outcome.is_failure()) {
            self.reset(first_network).await?;
        }
        Ok(outcome)
    }

    /// Copies the calls and the output of the plugins, and the logs of the nodes, to a directory that remains.
    pub(super) async fn keep_logs(&self) -> anyhow::Result<PathBuf> {
        let directory = tempfile::TempDir::with_prefix("weft-driver-check-")?.keep();
        for (slot, plugin) in self.cluster.slots.iter().zip(&self.plugins) {
            let calls = plugin
                .calls()
                .into_iter()
                .map(|call| format!("{} {}\n    {call}\n", call.method, call.request));
            files::write(
                &directory.join(format!("{}.calls", slot.name)),
                String::from_iter(calls),
            )?;
            files::write(
                &directory.join(format!("{}.output", slot.name)),
                fs::read(plugin.output()).unwrap_or_default(),
            )?;
            files::write(
                &directory.join(format!("{}.log", slot.name)),
                self.cluster.log(slot.node).await?,
            )?;
        }
        Ok(directory)
    }

    fn reason_to_skip(&self, rule: DriverRule) -> Option<&'static str> {
        let features = &self.features;
        let (applies, reason) = match rule {
            DriverRule::Activation
            | DriverRule::Order
            | DriverRule::SecondNetwork
            | DriverRule::Repeated
            | DriverRule::Restart
            | DriverRule::Leave
            | DriverRule::Removal => return None,
            DriverRule::Entries => (
                features.exchanges_entries(),
                "it is no table driver with global connectivity",
            ),
            DriverRule::Traffic => (self.has_interfaces, "it creates no interfaces"),
            DriverRule::FailedNode => (
                features.spans_nodes(),
                "it connects only the endpoints of one node",
            ),
            DriverRule::DaemonAway => (
                features.checks_endpoints && features.exchanges_entries(),
                "it lacks the capability StaleEntries",
            ),
            DriverRule::NewLeader => (features.is_global, "its scope is not global"),
            DriverRule::Update => (
                features.updates_networks && features.has_tables,
                "it lacks the capability UpdateNetwork",
            ),
        };
        (!applies).then_some(reason)
    }

    async fn execute(&mut self, rule: DriverRule) -> anyhow::Result<RuleOutcome> {
        match rule {
            DriverRule::Activation => self.activation().await?,
            DriverRule::Order => self.order_of_calls().await?,
            DriverRule::Entries => self.entries().await?,
            DriverRule::Traffic => self.traffic().await?,
            DriverRule::SecondNetwork => self.second_network().await?,
            DriverRule::Repeated => self.repeated_calls().await?,
            DriverRule::Restart => self.restart().await?,
            DriverRule::Leave => self.leave().await?,
            DriverRule::FailedNode => self.failed_node().await?,
            DriverRule::DaemonAway => self.daemon_away().await?,
            DriverRule::NewLeader => self.new_leader().await?,
            DriverRule::Update => return self.update().await,
            DriverRule::Removal => self.removal().await?,
        }
        Ok(RuleOutcome::Ok)
    }

    /// Ends the faults of a rule and removes its networks, so that a broken rule does not break the next one.
    async fn reset(&mut self, first_network: u8) -> anyhow::Result<()> {
        self.end_faults().await?;
        for plugin in &mut self.plugins {
            // If it does not start, the next rule shows that.
            let _ = plugin.start(self.cluster, self.command).await;
        }
        self.until_plugins_found().await;
        for number in first_network..=self.created {
            // Two rules check the removal.
            let _ = self.remove_network(&format!("check-{number}")).await;
        }
        Ok(())
    }

    async fn until_plugins_found(&self) {
        for plugin in &self.plugins {
            plugin.until_found().await;
        }
    }

    async fn begin_fault(&mut self, kind: FaultKind, node: usize) -> anyhow::Result<()> {
        let begun = self.injector.begin(self.cluster, 0, kind, &[node]).await;
        begun.context(ToolFailure("cannot stop a daemon".to_owned()))
    }

    async fn end_faults(&mut self) -> anyhow::Result<()> {
        self.set_last_connected(true).await?;
        let ended = async {
            self.injector.end(self.cluster, 0).await?;
            until_recovered(self.cluster).await.map(drop)
        };
        ended.await.context(cluster_failure())
    }

    /// A partition would not stop the packets that a driver routes, which have the addresses of containers.
    async fn set_last_connected(&mut self, is_connected: bool) -> anyhow::Result<()> {
        let host = self
            .cluster
            .as_local()?
            .host(LAST)
            .context("the node has no namespace")?;
        let changed = host.set_connected(is_connected).await;
        changed.context(ToolFailure("cannot change the link of a node".to_owned()))
    }

    async fn working_network(&mut self) -> anyhow::Result<CheckedNetwork> {
        let network = self.create_network().await?;
        self.until_working(&network).await?;
        Ok(network)
    }

    async fn activation(&mut self) -> anyhow::Result<()> {
        for plugin in &mut self.plugins {
            plugin.start(self.cluster, self.command).await?;
        }
        self.until_plugins_found().await;
        let ask = async |method: &str| match self.plugins[0].call(method, Value::Null).await? {
            PluginReply::Done(response) => Ok(response),
            PluginReply::Refused(reason) => bail!("{method} was refused: {reason}"),
            PluginReply::NotImplemented => bail!("{method} is not implemented"),
        };
        let activated = ask("Plugin.Activate").await?;
        let protocols = field(&activated, "Implements")
            .and_then(Value::as_array)
            .cloned()
            .unwrap_or_default();
        let implements = |name: &str| {
            protocols.iter().any(|listed| {
                listed
                    .as_str()
                    .is_some_and(|listed| listed.eq_ignore_ascii_case(name))
            })
        };
        let is_network = implements("NetworkDriver");
        ensure!(
            is_network || implements("IpamDriver"),
            "`Implements` has neither NetworkDriver nor IpamDriver: {activated}"
        );
        let capabilities = if is_network {
            ask("NetworkDriver.GetCapabilities").await?
        } else {
            Value::Null
        };
        let text = |name| {
            field(&capabilities, name)
                .and_then(Value::as_str)
                .filter(|text| !text.is_empty())
        };
        let has = |name| {
            field(&capabilities, name).is_some_and(|value| *value != false && *value != json!([]))
        };
        self.features = PluginFeatures {
            is_network,
            is_ipam: implements("IpamDriver"),
            has_tables: implements("weft.TableDriver/1.0"),
            is_global: text("Scope") == Some("global"),
            connects_nodes: text("ConnectivityScope").or(text("Scope")) == Some("global"),
            checks_endpoints: has("StaleEntries"),
            updates_networks: has("UpdateNetwork"),
            has_cluster_tables: has("ClusterTables"),
        };
        // The daemon validates the responses.
        self.client(0).driver(self.command.name.as_str()).await?;
        Ok(())
    }

    async fn order_of_calls(&mut self) -> anyhow::Result<()> {
        let mut network = self.create_network().await?;
        self.leave_last(&mut network).await?;
        self.remove_network(&network.name).await?;
        let mut calls = self.plugins[0].calls().into_iter();
        self.has_interfaces = calls.any(|call| {
            call.answer("InterfaceName")
                .and_then(|name| field(name, "SrcName"))
                .is_some_and(|name| *name != "")
        });
        if self.options.skip.contains(&DriverRule::Traffic) {
            self.has_interfaces = false;
        }
        Ok(())
    }

    async fn entries(&mut self) -> anyhow::Result<()> {
        self.working_network().await?;
        let cluster_scope = json!("0".repeat(64));
        for node in (0..NODES).filter(|_| self.features.has_cluster_tables) {
            let is_acknowledged = || {
                self.batches(&cluster_scope, node)
                    .last()
                    .is_some_and(RecordedCall::is_done)
            };
            let acknowledged = async || {
                Ok(is_acknowledged()
                    .then_some(())
                    .context("it does not accept the tables of the cluster scope"))
            };
            until(self.options.timeout, acknowledged).await?;
        }
        Ok(())
    }

    async fn traffic(&mut self) -> anyhow::Result<()> {
        // If the interface cannot be moved, the later rules do without.
        let network = self
            .create_network()
            .await
            .inspect_err(|_| self.has_interfaces = false)?;
        self.until_connected(&network).await?;
        self.checks_traffic = true;
        Ok(())
    }

    async fn second_network(&mut self) -> anyhow::Result<()> {
        let first = self.working_network().await?;
        let second = self.working_network().await?;
        self.until_working(&first)
            .await
            .context("a second network was created")?;
        self.remove_network(&second.name).await?;
        self.until_working(&first)
            .await
            .context("a second network was deleted")
    }

    async fn repeated_calls(&mut self) -> anyhow::Result<()> {
        let mut network = self.working_network().await?;
        let before = self.plugins[0].calls();
        self.begin_fault(FaultKind::Restart, 0).await?;
        self.end_faults().await?;
        self.until_replayed(&network, &before, true).await?;
        self.until_working(&network).await?;

        let plugin = &self.plugins[0];
        if let Some(batch) = self.batches(&network.id, 0).pop() {
            let last = batch.request["After"].as_u64().unwrap_or_default()
                + batch.request["Events"].as_array().map_or(0, Vec::len) as u64;
            let reply = plugin
                .call("NetworkDriver.EventNotify", batch.request)
                .await?;
            let is_acknowledged = matches!(&reply, PluginReply::Done(response) if field(response, "Revision").is_none_or(|revision| *revision == last));
            ensure!(
                is_acknowledged,
                "a repeated EventNotify up to revision {last} is not acknowledged: {reply:?}"
            );
        }
        let unknown = "f".repeat(64);
        let of_endpoint = json!({ "NetworkID": network.id, "EndpointID": unknown });
        let deletions = [
            ("Leave", of_endpoint.clone()),
            ("DeleteEndpoint", of_endpoint),
            ("DeleteNetwork", json!({ "NetworkID": unknown })),
        ];
        for (method, request) in deletions.into_iter().filter(|_| self.features.is_network) {
            plugin
                .call(&format!("NetworkDriver.{method}"), request)
                .await
                .context("for an unknown object")?;
        }
        self.add_endpoint(&mut network, 0).await?;
        self.until_working(&network).await
    }

    async fn restart(&mut self) -> anyhow::Result<()> {
        let mut network = self.working_network().await?;
        let before = self.plugins[0].calls();
        self.plugins[0].kill();
        let mut left = None;
        if self.features.spans_nodes() {
            left = Some(self.leave_last(&mut network).await?);
        }
        self.plugins[0].start(self.cluster, self.command).await?;
        self.until_plugins_found().await;
        self.until_replayed(&network, &before, false).await?;
        self.until_working(&network).await?;
        if let Some(left) = &left {
            self.until_unrouted(left)
                .await
                .context("an endpoint has left while the plugin of n1 was down")?;
        }
        self.add_endpoint(&mut network, 0).await?;
        self.until_working(&network).await
    }

    /// Waits until the first node has repeated the joins of a network, and checks the responses. With `is_same_process`, they must be
    /// those of the calls `before`.
    async fn until_replayed(
        &self,
        network: &CheckedNetwork,
        before: &[RecordedCall],
        is_same_process: bool,
    ) -> anyhow::Result<()> {
        let joined = network
            .endpoints
            .iter()
            .filter(|endpoint| endpoint.node == 0 && self.features.is_network)
            .count();
        until(self.options.timeout, async || {
            let mut calls = self.plugins[0].calls().split_off(before.len());
            calls.retain(|call| CREATIONS.contains(&call.method.as_str()) && call.request["NetworkID"] == network.id);
            for call in &calls {
                let is_tolerated = !self.features.has_tables && matches!(&call.reply, PluginReply::Refused(reason) if means_already_exists(reason));
                ensure!(call.is_done() || is_tolerated, "the repeated {call}");
                let is_same_call = |first: &&RecordedCall| first.method == call.method && first.request == call.request && first.is_done();
                if let Some(first) = before.iter().rfind(is_same_call).filter(|_| is_same_process && self.features.has_tables) {
                    let is_same = ["Tables", "TableEntries", "InterfaceName"].into_iter().all(|name| first.answer(name) == call.answer(name));
                    ensure!(is_same, "first {first}; then {call}");
                }
            }
            let joins = calls.iter().filter(|call| call.method == "Join").count();
            Ok((joins >= joined).then_some(()).context("the daemon has not repeated its joins"))
        })
        .await
    }

    async fn leave(&mut self) -> anyhow::Result<()> {
        let mut network = self.working_network().await?;
        let left = self.leave_last(&mut network).await?;
        self.until_working(&network).await?;
        self.until_unrouted(&left).await
    }

    async fn failed_node(&mut self) -> anyhow::Result<()> {
        let network = self.working_network().await?;
        self.set_last_connected(false).await?;
        self.stop_daemon(LAST, FaultKind::Kill).await?;
        self.until_delivered(&network, 0..LAST).await?;
        for endpoint in network
            .endpoints
            .iter()
            .filter(|endpoint| endpoint.node == LAST)
        {
            self.until_unrouted(endpoint).await?;
        }
        self.end_faults().await?;
        self.until_working(&network)
            .await
            .context("the node has returned")
    }

    async fn daemon_away(&mut self) -> anyhow::Result<()> {
        let network = self.working_network().await?;
        let entries = self.acknowledged(&network, 0);
        let known = self.plugins[0].calls().len();
        self.stop_daemon(LAST, FaultKind::Restart).await?;
        until(RECOVERED_WITHIN, async || {
            let mut checks = self.plugins[0].calls().split_off(known);
            checks.retain(|call| call.method == "CheckEndpoints");
            let last = checks
                .last()
                .map_or("there was no check".to_owned(), ToString::to_string);
            ensure!(
                self.acknowledged(&network, 0) == entries,
                "the entries of the running endpoint were deleted: {last}"
            );
            Ok((checks.len() >= CHECKS_WHILE_AWAY)
                .then_some(())
                .context(last))
        })
        .await?;
        if self.checks_traffic {
            self.until_connected(&network).await?;
        }
        Ok(())
    }

    async fn new_leader(&mut self) -> anyhow::Result<()> {
        let leader = until_recovered(self.cluster)
            .await
            .context(cluster_failure())?
            .leader
            .context("the cluster has no leader")?;
        let other = (leader + 1) % NODES;
        let first = self.create_empty_network(other).await?;
        let second = self.create_empty_network(other).await?;
        self.stop_daemon(leader, FaultKind::Kill).await?;
        let client = self.client(other);
        let has_leader = async || {
            Ok(client
                .confirm(self.options.timeout)
                .await?
                .is_confirmed()
                .then_some(())
                .context("no leader"))
        };
        until(RECOVERED_WITHIN, has_leader)
            .await
            .context(cluster_failure())?;
        let third = self.create_empty_network(other).await?;

        let mut allocated = BTreeMap::<String, Value>::new();
        let by_turn = (0..NODES)
            .map(|step| (leader + step) % NODES)
            .flat_map(|node| self.plugins[node].calls());
        for call in by_turn.filter(|call| call.method == "AllocateNetwork" && call.is_done()) {
            let options = call.answer("Options").cloned().unwrap_or_default();
            let committed = allocated
                .entry(call.request["NetworkID"].to_string())
                .or_insert(options.clone());
            let is_kept = options
                .as_object()
                .into_iter()
                .flatten()
                .all(|(name, value)| committed.get(name) == Some(value));
            ensure!(
                is_kept,
                "a network has the options {committed}, but for the new leader {call}"
            );
        }
        let [first, second, third] =
            [first, second, third].map(|network| allocated.get(&network.id.to_string()));
        if let Some(options) = third.filter(|_| first != second && [first, second].contains(&third))
        {
            bail!("a new network got the options {options} of an existing one");
        }
        Ok(())
    }

    async fn update(&mut self) -> anyhow::Result<RuleOutcome> {
        let network = self.working_network().await?;
        let given = self.options.update.clone();
        let change = UpdateNetwork {
            options: [given.unwrap_or_else(|| ("com.example.check".to_owned(), "1".to_owned()))]
                .into(),
            ..UpdateNetwork::default()
        };
        match self.client(0).network_update(&network.name, &change).await {
            Ok(updated) => {
                if let Some(node) = updated.outdated.first() {
                    bail!("{}: {}", node.name, node.reason);
                }
            }
            Err(error @ ClientError::Refused(_)) if self.options.update.is_none() => {
                let check = self.plugins[0]
                    .calls()
                    .into_iter()
                    .rfind(|call| call.method == "CheckUpdate");
                let refusal = check.filter(|call| matches!(call.reply, PluginReply::Refused(_)));
                return refusal
                    .map(|call| {
                        RuleOutcome::Skipped(format!(
                            "{call}; name an option that it accepts with --update"
                        ))
                    })
                    .ok_or_else(|| error.into());
            }
            Err(error) => return Err(error.into()),
        }
        self.until_working(&network).await?;
        Ok(RuleOutcome::Ok)
    }

    /// Objects that all networks share exist since the earlier rules, so they do not count.
    async fn removal(&mut self) -> anyhow::Result<()> {
        let before = self.kernel_objects().await?;
        let network = self.working_network().await?;
        self.remove_network(&network.name).await?;
        until(self.options.timeout, async || {
            let after = self.kernel_objects().await?;
            let left = after.difference(&before).next();
            Ok(left.map_or(Ok(()), |(node, object)| {
                Err(anyhow!("n{} still has {object}", node + 1))
            }))
        })
        .await
    }

    /// Stops a daemon, and waits until the others regard it as down.
    async fn stop_daemon(&mut self, node: usize, how: FaultKind) -> anyhow::Result<()> {
        self.begin_fault(how, node).await?;
        for slot in self.cluster.slots.iter().filter(|slot| slot.node != node) {
            let is_down = async || {
                Ok((slot.client.status().await?.members.down > 0)
                    .then_some(())
                    .context("the node is not down"))
            };
            until(RECOVERED_WITHIN, is_down)
                .await
                .context(cluster_failure())?;
        }
        Ok(())
    }

    async fn kernel_objects(&self) -> anyhow::Result<BTreeSet<(usize, KernelObject)>> {
        let mut all = BTreeSet::new();
        for node in 0..NODES {
            all.extend(
                kernel::objects(&self.cluster.host(node)?)
                    .await?
                    .into_iter()
                    .map(|object| (node, object)),
            );
        }
        Ok(all)
    }
}

fn cluster_failure() -> ToolFailure {
    ToolFailure("the cluster of the check has failed".to_owned())
}
