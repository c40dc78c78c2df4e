//! Repeats the failed probes within networks, and finds their causes.

use futures_util::future::join_all;
use weft_core::{
    diagnosis::{Severity, failures::ProbeFailure},
    keys::PROBE,
    model::EndpointId,
};

use super::{ConnectionChecks, FirstAttempts};
use crate::diagnosis::{
    calls::AskedMembers,
    probe::{Probe, ProbeKind, ProbeServer},
};

/// Number of failed probes that are observed. Further ones are only repeated.
const EXPLAINED_MAX: usize = 2;

impl ConnectionChecks {
    /// Repeats the failed probes. Returns those that fail again.
    pub(in crate::diagnosis) async fn explain_connections(
        &self,
        members: &AskedMembers,
        attempts: &FirstAttempts,
    ) -> Vec<ProbeFailure> {
        let mut failed: Vec<_> = attempts.failed.iter().collect();
        failed.sort_by_key(|(probe, _)| priority(probe));
        // Probes with a common end probably have the same cause.
        let mut observed: Vec<&Probe> = Vec::new();
        let mut repeated = Vec::new();
        for (probe, error) in failed {
            let is_observed = observed.len() < EXPLAINED_MAX
                && !observed.iter().any(|other| shares_end(probe, other));
            observed.extend(is_observed.then_some(probe));
            repeated.push(async move {
                let probe = self.renewed(members, probe).await?;
                let cause = if is_observed {
                    self.observer.explain_probe(members, &probe, error).await?
                } else {
                    self.observer
                        .unknown_cause(probe.attempt().await.err()?.to_string())
                };
                // A container that has just ended is no fault.
                self.renewed(members, &probe).await?;
                Some((is_observed, probe, cause))
            });
        }
        let confirmed: Vec<_> = join_all(repeated).await.into_iter().flatten().collect();
        let mut failures = Vec::new();
        let mut has_cause = false;
        for (is_observed, probe, mut cause) in confirmed {
            let has_own_port = matches!(
                probe.kind,
                ProbeKind::Connection {
                    server: ProbeServer::OwnPort { .. },
                    ..
                }
            );
            let has_open_port = attempts
                .passed
                .iter()
                .any(|other| is_other_port(&probe, other));
            let is_deliberate = cause.is_of_container || !is_observed;
            if (has_own_port && is_deliberate) || (has_cause && !cause.is_exact()) {
                continue;
            }
            let is_of_service = attempts
                .failed
                .iter()
                .any(|(other, _)| leads_to(other, &probe));
            let severity = if probe.may_spare_clients(&cause)
                || (has_open_port && is_deliberate && !is_of_service)
            {
                Severity::Warning
            } else {
                Severity::Problem
            };
            has_cause |= is_observed && severity == Severity::Problem;
            if cause.is_of_container {
                cause.text +=
                    &format!("; if that is intended, give the container the label {PROBE}=false");
            }
            let effect = probe.effect(self.context.own_name(), members);
            let failure = ProbeFailure {
                severity,
                effect,
                cause,
                explains: Vec::new(),
            };
            failures.push(failure);
        }
        failures
    }

    /// Lets the server of a probe answer for longer. Returns `None` if one of its ends no longer exists.
    async fn renewed(&self, members: &AskedMembers, probe: &Probe) -> Option<Probe> {
        if let Some(source) = probe.sandbox() {
            let now = self
                .sandboxes
                .open_sandbox(&probe.network, source.endpoint)
                .await
                .ok()??;
            (now.expected.addresses == source.expected.addresses).then_some(())?;
        }
        let mut probe = probe.clone();
        if let ProbeKind::Connection {
            target,
            node,
            to,
            server,
        } = &mut probe.kind
        {
            let served = self.request_servers(members, &probe.network, *node, vec![target.id]);
            let served = served.await.ok()?.0.pop()?;
            let closed_port = served.closed_port;
            *server = if matches!(server, ProbeServer::OwnPort { .. }) {
                to.set_port(served.own_port);
                ProbeServer::OwnPort { closed_port }
            } else {
                served.ports_at(to.ip()).find(|port| *port == to.port())?;
                if *server == ProbeServer::Unopened {
                    ProbeServer::Unopened
                } else {
                    ProbeServer::Redirected {
                        closed_port: closed_port?,
                    }
                }
            };
        }
        Some(probe)
    }
}

/// Orders probes from causes to their effects.
fn priority(probe: &Probe) -> u8 {
    match &probe.kind {
        ProbeKind::Interface => 0,
        ProbeKind::Connection {
            server: ProbeServer::OwnPort { .. },
            ..
        } => 5,
        ProbeKind::Connection { .. } if probe.sandbox().is_some() => 1,
        ProbeKind::Connection { .. } => 2,
        ProbeKind::Name { .. } => 3,
        ProbeKind::Service { .. } => 4,
    }
}

fn ends(probe: &Probe) -> impl Iterator<Item = EndpointId> {
    let source = probe.sandbox().map(|sandbox| sandbox.endpoint);
    source
        .into_iter()
        .chain(probe.target().map(|(_, endpoint)| endpoint))
}

fn shares_end(one: &Probe, other: &Probe) -> bool {
    ends(one).any(|end| ends(other).any(|theirs| theirs == end))
}

/// Returns whether the first probe is that of a service for the port of the second.
fn leads_to(service: &Probe, connection: &Probe) -> bool {
    matches!(
        (&service.kind, &connection.kind),
        (ProbeKind::Service { target_port, .. }, ProbeKind::Connection { to, .. }) if to.port() == *target_port
    )
}

/// Returns whether two probes connect the same containers at the same address.
fn is_other_port(one: &Probe, other: &Probe) -> bool {
    let address = |probe: &Probe| match &probe.kind {
        ProbeKind::Connection { to, .. } => Some(to.ip()),
        ProbeKind::Interface | ProbeKind::Name { .. } | ProbeKind::Service { .. } => None,
    };
    one.sandbox().is_some()
        && address(one).is_some()
        && address(one) == address(other)
        && ends(one).eq(ends(other))
}
