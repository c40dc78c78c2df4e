//! `weft trace` from a published port of this host to its backends.

use std::sync::Arc;

use futures_util::future::join_all;
use weft_cluster::ControllerError;
use weft_core::{
    diagnosis::{
        Severity, failures, list,
        trace::{StepResult, Trace, TraceStage, TraceStep},
    },
    model::{NetworkRecord, Port, PortMapping, PortProtocol},
    tables::ENDPOINTS,
};

use super::{
    calls::AskedMembers,
    host::HostCheckPurpose,
    probe::{Probe, ProbeKind, ProbeServer, ProbeSource},
    published::{PortChecks, PublishedPort},
    sandboxes::RATE_LIMIT,
};
use crate::Service;

/// Maximum number of followed backends. Further ones are not checked.
const BACKENDS_MAX: usize = 8;

impl PortChecks {
    pub(super) async fn trace_port(&self, port: Port) -> Result<Trace, ControllerError> {
        let mut steps = self.port_steps(port).await?;
        let failed = steps
            .iter()
            .position(|step| step.result == StepResult::Failed);
        steps.truncate(failed.map_or(usize::MAX, |at| at + 1));
        Ok(Trace { steps })
    }

    async fn port_steps(&self, port: Port) -> Result<Vec<TraceStep>, ControllerError> {
        let services = self.services.list(None).await?.into_iter();
        let mut published = services.filter_map(|service| {
            let mapping = *service
                .spec
                .publish
                .iter()
                .find(|mapping| mapping.port == port)?;
            Some((service, mapping))
        });
        let Some((mut service, mapping)) = published.next() else {
            let text = format!("no service publishes port {port}; `weft service ls` shows all");
            return Ok(vec![TraceStage::Name.failed(text)]);
        };
        service.spec.publish = [mapping].into();
        let network = self.context.network(service.network.as_str()).await?;
        let node = self.context.own_name();
        let name = &service.name;
        let mut steps = vec![TraceStage::Name.passed(format!(
            "port {port} belongs to service {name} of network {}",
            network.name
        ))];
        let ready = service.ready_backends().count();
        let backends = format!("{ready} of {} backends are ready", service.backends.len());
        if ready == 0 {
            steps.push(TraceStage::Service.failed(backends));
            return Ok(steps);
        }
        steps.push(TraceStage::Service.passed(backends));
        let members = self.client.asked_members().await?;
        let host = self.host.own_host().await?;
        let open = self
            .probe_ports(&members, &host, std::slice::from_ref(&service))
            .await
            .pop();
        let Some(open) = open.filter(|_| self.services.serves_ports(network.id)) else {
            let text = format!(
                "Weft does not listen on port {port} of {node}; `weft status` there shows why"
            );
            steps.push(TraceStage::Socket.failed(text));
            return Ok(steps);
        };
        let (hung, filter, probe) = tokio::join!(
            self.check_port_process(network.id),
            self.filter_step(&members, open),
            self.backends_step(&members, network.clone(), &service, mapping),
        );
        steps.push(match hung {
            Some(finding) => TraceStage::Socket.failed(finding.text),
            None => TraceStage::Socket.passed(format!("weft-ports listens on {node}")),
        });
        steps.extend([filter?, probe?]);
        Ok(steps)
    }

    async fn filter_step(
        &self,
        members: &AskedMembers,
        open: PublishedPort,
    ) -> Result<TraceStep, ControllerError> {
        let host = self.host.own_host().await?;
        let failed = self
            .explain_ports(members, std::slice::from_ref(&open))
            .await;
        let mut finding = failures::group(failed).pop().map(|(_, finding)| finding);
        if let (None, Some(facts)) = (&finding, host.inspect(HostCheckPurpose::Status).await.1) {
            finding = host.predict_port(&facts.firewall, &open).await;
        }
        let senders = list(
            open.reached_by
                .iter()
                .filter_map(|node| Some(&members.get(node)?.name)),
        );
        let reached = format!("it answers the probes of {senders}");
        Ok(match finding {
            Some(found) if found.severity == Severity::Problem => TraceStage::Filter
                .failed(found.text)
                .fixed_by(found.command),
            Some(note) if senders.is_empty() => TraceStage::Filter.skipped(note.text),
            Some(note) => TraceStage::Filter.passed(format!("{reached}; {}", note.text)),
            None => match open.skipped() {
                Some(reason) => TraceStage::Filter.skipped(reason.to_string()),
                None => TraceStage::Filter.passed(reached),
            },
        })
    }

    /// Connects to the backends as the process of the ports does.
    async fn backends_step(
        &self,
        members: &AskedMembers,
        network: NetworkRecord,
        service: &Service,
        mapping: PortMapping,
    ) -> Result<TraceStep, ControllerError> {
        let opened = self.sandboxes.open_network(network.id).await;
        let Some((_, inspector)) = opened.filter(|_| mapping.port.protocol == PortProtocol::Tcp)
        else {
            return Ok(TraceStage::Probe.skipped("only a TCP port can be probed"));
        };
        let source = ProbeSource::Ports(Arc::new(inspector));
        let rows = self
            .handle
            .rows(ENDPOINTS.of(network.id))
            .await?
            .into_iter();
        let rows = rows.filter(|row| {
            service
                .ready_backends()
                .any(|backend| backend.id == row.record.id)
        });
        let network = Arc::new(network);
        let asked = rows.take(BACKENDS_MAX).map(async |row| {
            let is_limited = self
                .client
                .is_rate_limited(members, row.owner, &row.record, mapping.target)
                .await;
            (row, is_limited)
        });
        let (limited, rows): (Vec<_>, Vec<_>) = join_all(asked.collect::<Vec<_>>())
            .await
            .into_iter()
            .partition(|(_, is_limited)| *is_limited);
        let probes = rows.into_iter().filter_map(|(row, _)| {
            let to = (row.record.address?.0.addr(), mapping.target).into();
            let target = Box::new(row.record);
            let kind = ProbeKind::Connection {
                target,
                node: row.owner,
                to,
                server: ProbeServer::Application,
            };
            Some(Probe {
                network: network.clone(),
                source: source.clone(),
                kind,
            })
        });
        let probes: Vec<Probe> = probes.collect();
        for (probe, result) in probes
            .iter()
            .zip(join_all(probes.iter().map(Probe::attempt)).await)
        {
            if let Err(error) = result
                && let Some(cause) = self.observer.explain_probe(members, probe, &error).await
            {
                let effect = probe.effect(self.context.own_name(), members);
                let text = format!("{effect}: {}", cause.text);
                return Ok(if probe.may_spare_clients(&cause) {
                    TraceStage::Probe.skipped(text)
                } else {
                    TraceStage::Probe.failed(text).fixed_by(cause.command)
                });
            }
        }
        if let Some((row, _)) = limited.first() {
            let text = format!("no TCP connection to {}: {RATE_LIMIT}", row.record.name);
            return Ok(TraceStage::Probe.skipped(text));
        }
        Ok(match probes.len() {
            0 => TraceStage::Probe.skipped("the daemons of all backends are away"),
            count => TraceStage::Probe.passed(format!(
                "TCP connections to port {} of {count} backends",
                mapping.target
            )),
        })
    }
}
