//! `weft trace`: finds both ends of a connection, and asks their nodes.

use std::collections::BTreeMap;

use futures_util::future::join_all;

use super::calls::{AskedMembers, DiagnosisQuery};
use crate::{
    controller::{Controller, ControllerError},
    core::{
        diagnosis::trace::{
            Directory, EndFacts, EndQuery, KnownContainer, SourceError, Trace, TracedPath,
        },
        model::{EndpointId, NodeId, Port},
        tables::{DNS_NAMES, ENDPOINTS, NAMES, READINESS, SERVICES},
        watch::EntryScope,
    },
};

impl Controller {
    /// Follows a connection. If the destination has several containers, returns the first path that fails.
    pub async fn trace(
        &self,
        source: &str,
        destination: &str,
        port: Option<Port>,
    ) -> Result<Result<Trace, SourceError>, ControllerError> {
        let members = self.asked_members().await?;
        let directory = self.directory(&members).await?;
        let plans = match directory.plan(source, destination, port) {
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

    async fn ask_end(
        &self,
        members: &AskedMembers,
        node: NodeId,
        query: &EndQuery,
    ) -> Result<EndFacts, String> {
        let member = members.get(&node).ok_or("it is not a member")?;
        let query = DiagnosisQuery::PathEnd(Box::new(query.clone()));
        self.ask(member, &query).await
    }

    async fn directory(&self, members: &AskedMembers) -> Result<Directory, ControllerError> {
        let handle = self.parts.handle.in_scope(EntryScope::WithStale);
        let mut aliases = BTreeMap::<EndpointId, Vec<String>>::new();
        for row in handle.rows(NAMES).await? {
            let names = row.record.names.iter().map(ToString::to_string);
            aliases.entry(row.key).or_default().extend(names);
        }
        for row in handle.rows(DNS_NAMES).await? {
            let names = row.record.names.iter().map(ToString::to_string);
            aliases.entry(row.key).or_default().extend(names);
        }
        let readiness = handle.rows(READINESS).await?.into_iter();
        let readiness: BTreeMap<_, _> = readiness.map(|row| (row.key, row.record)).collect();
        let containers = handle.rows(ENDPOINTS).await?.into_iter().filter_map(|row| {
            Some(KnownContainer {
                node: row.owner,
                node_name: members.get(&row.owner)?.name.clone(),
                aliases: aliases.remove(&row.key).unwrap_or_default(),
                readiness: readiness.get(&row.key).copied().unwrap_or_default(),
                record: row.record,
            })
        });
        let containers = containers.collect();
        let services = handle.rows(SERVICES).await?.into_iter();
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
