//! `weft trace`: finds both ends of a connection, and asks their nodes.

use futures_util::future::join_all;
use weft_core::{
    diagnosis::trace::{
        Directory, EndFacts, EndQuery, KnownContainer, SourceError, Trace, TraceStage, TracedPath,
    },
    model::{NodeId, Port},
    services::reservations::is_reservation,
    services::{
        claims::ServiceClaim,
        names::{AliasKind, EndpointNameIndex},
    },
    tables::{CONTAINER_LABELS, DNS_NAMES, ENDPOINTS, NAMES, READINESS, SERVICES},
    watch::EntryScope,
};

use super::calls::{AskedMembers, DiagnosisQuery};
use crate::{Controller, ControllerError, cluster::AskError};

impl Controller {
    /// Follows a connection. If the destination has several containers, returns the first path that fails. A source of the form
    /// `[NODE]:PORT` is a published port, and needs no destination.
    pub async fn trace(
        &self,
        source: &str,
        destination: &str,
        port: Option<Port>,
    ) -> Result<Result<Trace, SourceError>, ControllerError> {
        let members = self.asked_members().await?;
        if let Some((node, port)) = published_port(source) {
            return Ok(self.trace_published(&members, node, port).await);
        }
        let index = self.name_index().await?;
        let directory = self.directory(&members, &index).await?;
        let plans = match directory.plan_with_index(&index, source, destination, port) {
            Ok(Ok(plans)) => plans,
            Ok(Err(failed)) => return Ok(Ok(failed)),
            Err(error) => return Ok(Err(error)),
        };
        let paths = plans.iter().map(|plan| async {
            let (source, target) = tokio::join!(
                self.ask_end(&members, plan.source.node, &plan.outgoing),
                self.ask_end(&members, plan.target.node, &plan.incoming)
            );
            TracedPath {
                plan,
                source,
                target,
            }
            .steps()
        });
        let traces = join_all(paths.collect::<Vec<_>>()).await.into_iter();
        Ok(Ok(traces
            .min_by_key(|it| it.failure().is_none())
            .unwrap_or_default()))
    }

    /// Asks the node with a published port; this one if its name is empty.
    async fn trace_published(
        &self,
        members: &AskedMembers,
        node: &str,
        port: Port,
    ) -> Result<Trace, SourceError> {
        let name = Some(node)
            .filter(|name| !name.is_empty())
            .unwrap_or(self.context.own_name().as_str());
        let Some(member) = members.values().find(|member| member.name.as_str() == name) else {
            return Err(SourceError::Unknown(format!(
                "{node}:{port}, and no member has the name {node}"
            )));
        };
        let answer = self.ask(member, &DiagnosisQuery::TracePort(port)).await;
        Ok(answer.unwrap_or_else(|error| {
            let text = format!("{name} cannot be asked: {}", member.explain(&error));
            let step = if matches!(error, AskError::TooOld(_)) {
                TraceStage::Node.skipped(text)
            } else {
                TraceStage::Node.failed(text)
            };
            Trace { steps: vec![step] }
        }))
    }

    async fn ask_end(
        &self,
        members: &AskedMembers,
        node: NodeId,
        query: &EndQuery,
    ) -> Result<EndFacts, String> {
        let member = members.get(&node).ok_or("it is not a member")?;
        let query = DiagnosisQuery::PathEnd(Box::new(query.clone()));
        let answer = self.ask(member, &query).await;
        answer.map_err(|error| member.explain(&error))
    }

    async fn name_index(&self) -> Result<EndpointNameIndex, ControllerError> {
        let handle = self.parts.handle.in_scope(EntryScope::WithStale);
        let mut index = EndpointNameIndex::default();
        for row in handle.rows(NAMES).await? {
            index.set_aliases(row.key, AliasKind::Short, &row.record.names);
        }
        for row in handle.rows(DNS_NAMES).await? {
            index.set_aliases(row.key, AliasKind::Long, &row.record.names);
        }
        for row in handle.rows(READINESS).await? {
            index.set_readiness(row.key, row.record);
        }
        for row in handle.rows(CONTAINER_LABELS).await? {
            index.set_claim(row.key, ServiceClaim::read(&row.record));
        }
        for row in handle.rows(ENDPOINTS).await? {
            index.put_record(Some(row.owner), row.record);
        }
        Ok(index)
    }

    async fn directory(
        &self,
        members: &AskedMembers,
        index: &EndpointNameIndex,
    ) -> Result<Directory, ControllerError> {
        let known = |id| {
            let endpoint = index.get(id)?;
            let node = endpoint.node?;
            Some(KnownContainer {
                record: endpoint.record.clone(),
                node,
                node_name: members.get(&node)?.name.clone(),
                aliases: index.names(id).into_iter().collect(),
                readiness: endpoint.readiness,
            })
        };
        let mut containers: Vec<_> = index.ids().into_iter().filter_map(known).collect();
        containers.sort_by_key(|container| container.record.network);
        let handle = self.parts.handle.in_scope(EntryScope::WithStale);
        let services = handle.rows(SERVICES).await?.into_iter();
        let services = services.filter(|row| !is_reservation(&row.record.spec));
        let down = members.values().filter(|it| !it.is_alive());
        Ok(Directory {
            node: self.context.node(),
            networks: self.context.network_list().await?,
            containers,
            services: services.map(|row| row.record).collect(),
            down: down.map(|it| it.name.clone()).collect(),
        })
    }
}

/// Reads `[NODE]:PORT[/udp]`. An IPv6 address has more than one colon.
fn published_port(source: &str) -> Option<(&str, Port)> {
    let (node, port) = source.split_once(':')?;
    Some((node, port.parse().ok()?))
}
