//! `GET /v1/metrics`: the metrics in the text format of Prometheus.
//!
//! Modules count in plain structs, and no metric is registered globally. Each scrape writes the values of `GET /v1/status` to its
//! own recorder.

use std::collections::BTreeMap;

use metrics::{Label, counter, gauge, with_local_recorder};
use metrics_exporter_prometheus::PrometheusBuilder;
use weft_agent::metrics::counters::{self, CounterSample};
use weft_core::{
    model::{Name, driver_name},
    policy::DenialCounts,
};

use super::{
    encryption,
    ipam::{self, Pool},
    metric_help,
    paths::{self, MemberPath},
    types::Status,
};

/// Returns the response to a scrape.
pub(super) fn render(
    status: &Status,
    pools: &[Pool],
    plugins: &BTreeMap<Name, Option<String>>,
    denials: &BTreeMap<Name, DenialCounts>,
    ready_backends: &BTreeMap<(Name, Name), usize>,
    member_paths: &[(String, MemberPath)],
) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    with_local_recorder(&recorder, || {
        metric_help::describe();
        record(status);
        ipam::record(pools);
        paths::record(member_paths);
        for (plugin, fault) in plugins {
            let plugin = driver_name::text(plugin).into_owned();
            gauge!("weft_plugin_up", "plugin" => plugin).set(f64::from(u8::from(fault.is_none())));
        }
        for (network, counts) in denials {
            let labels = [("network", network.to_string())];
            counter!("weft_policy_denied_flows_total", &labels).absolute(counts.flows);
            counter!("weft_policy_denied_packets_total", &labels).absolute(counts.packets);
        }
        for ((network, service), count) in ready_backends {
            let labels = [
                ("network", network.to_string()),
                ("service", service.to_string()),
            ];
            gauge!("weft_service_ready_backends", &labels).set(*count as f64);
        }
        status.encryption.iter().for_each(encryption::record);
    });
    recorder.handle().render()
}

#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge is a float, and counts beyond 2^53 are far away"
)]
fn record(status: &Status) {
    let identity = [
        ("version", status.version.clone()),
        ("node", status.node.to_string()),
        ("name", status.name.to_string()),
        ("cluster", status.cluster.to_string()),
    ];
    gauge!("weft_node_info", &identity).set(1.0);
    gauge!("weft_node", &identity).set(1.0);
    let (dataplane, docker) = (status.dataplane.as_ref(), status.docker.as_ref());
    let problems = status.problems.len()
        + dataplane.map_or(0, |dataplane| dataplane.problems.len())
        + docker.map_or(0, |docker| docker.problems.len());
    let warnings =
        status.warnings.len() + dataplane.map_or(0, |dataplane| dataplane.warnings.len());
    gauge!("weft_problems").set(problems as f64);
    gauge!("weft_warnings").set(warnings as f64);
    if let Some(certificate) = &status.certificate {
        gauge!("weft_certificate_expiry_timestamp_seconds").set(certificate.expires as f64);
    }
    gauge!("weft_ready").set(f64::from(u8::from(status.ready)));
    gauge!("weft_disk_full").set(f64::from(u8::from(status.disk.full)));
    gauge!("weft_uptime_seconds").set(status.uptime_ms as f64 / 1_000.0);
    if status.has_allocator() {
        gauge!("weft_has_leader").set(f64::from(u8::from(status.leader.is_some())));
        gauge!("weft_leads").set(f64::from(u8::from(status.leader == Some(status.node))));
        gauge!("weft_raft_term").set(status.raft.term as f64);
        gauge!("weft_raft_applied").set(status.raft.applied as f64);
        gauge!("weft_raft_voters").set(status.raft.voters.len() as f64);
    }
    gauge!("weft_members", "state" => "alive").set(status.members.alive as f64);
    gauge!("weft_members", "state" => "suspect").set(status.members.suspect as f64);
    gauge!("weft_members", "state" => "down").set(status.members.down as f64);
    gauge!("weft_members_away").set(status.members.away as f64);
    gauge!("weft_stale_endpoints").set(status.members.stale_endpoints as f64);
    gauge!("weft_networks", "setup" => "ready").set(status.networks.ready as f64);
    gauge!("weft_networks", "setup" => "pending").set(status.networks.pending as f64);
    gauge!("weft_networks", "setup" => "removing").set(status.networks.removing as f64);
    gauge!("weft_networks_sync", "state" => "syncing").set(status.sync.syncing as f64);
    gauge!("weft_networks_sync", "state" => "synced").set(status.sync.synced as f64);
    gauge!("weft_networks_sync", "state" => "degraded").set(status.sync.degraded as f64);
    gauge!("weft_endpoints").set(status.endpoints as f64);
    for (key, value) in &counters::for_export(status.counters.clone(), status.node) {
        let (name, reason) = CounterSample::split(key);
        let labels: Vec<Label> = reason
            .map(|reason| Label::new(CounterSample::label(name), reason.to_owned()))
            .into_iter()
            .collect();
        let metric = format!("weft_{name}");
        if name.ends_with("_total") {
            counter!(metric, labels).absolute(*value);
        } else {
            gauge!(metric, labels).set(*value as f64);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use weft_core::model::{ClusterId, Name, NetworkId, NodeId, Prefix};

    use super::*;
    use crate::http::types::{
        Disk, MemberCounts, NetworkCounts, RaftSummary, SyncCounts, SyncState,
    };

    #[test]
    fn scrape_contains_the_values_of_the_status() {
        let status = Status {
            version: "0.1.0".to_owned(),
            cluster: ClusterId(1),
            node: NodeId(2),
            name: Name::new("n2").unwrap(),
            address: "127.0.0.1:1".parse().unwrap(),
            ready: true,
            uptime_ms: 1_500,
            leader: None,
            raft: RaftSummary::default(),
            members: MemberCounts {
                alive: 3,
                ..MemberCounts::default()
            },
            networks: NetworkCounts::default(),
            sync: SyncCounts {
                degraded: 1,
                ..SyncCounts::default()
            },
            cluster_sync: Some(SyncState::Synced),
            endpoints: 0,
            disk: Disk {
                full: true,
                ..Disk::default()
            },
            dataplane: None,
            encryption: None,
            docker: None,
            dns: None,
            names: None,
            certificate: None,
            clock: None,
            problems: Vec::new(),
            warnings: Vec::new(),
            counters: BTreeMap::from([
                ("entries".to_owned(), 7),
                ("datagrams_rejected_total.forged".to_owned(), 4),
                ("netdb_faulty_messages_total.0000000000000007".to_owned(), 9),
            ]),
        };
        let [app, web] = ["app", "web"].map(|name| Name::new(name).unwrap());
        let denials = BTreeMap::from([(app.clone(), DenialCounts::default())]);
        let backends = BTreeMap::from([((app, web), 0)]);

        let text = render(
            &status,
            &[low_pool()],
            &BTreeMap::new(),
            &denials,
            &backends,
            &[("n3".to_owned(), MemberPath::Relayed)],
        );

        for line in [
            "weft_ready 1",
            "weft_has_leader 0",
            "weft_disk_full 1",
            "weft_uptime_seconds 1.5",
            "weft_members{state=\"alive\"} 3",
            "weft_networks_sync{state=\"degraded\"} 1",
            "weft_entries 7",
            "weft_path_info{peer=\"n3\",kind=\"relayed\"} 1",
            "weft_policy_denied_flows_total{network=\"app\"} 0",
            "weft_policy_denied_packets_total{network=\"app\"} 0",
            "weft_service_ready_backends{network=\"app\",service=\"web\"} 0",
            "weft_ipam_addresses{network=\"app\",subnet=\"10.0.0.0/24\",state=\"leased\"} 14",
            "weft_ipam_low{network=\"app\",subnet=\"10.0.0.0/24\"} 1",
            "# TYPE weft_datagrams_rejected_total counter",
            "weft_datagrams_rejected_total{reason=\"forged\"} 4",
            "weft_netdb_faulty_messages_total{node=\"0000000000000007\"} 9",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        for metric in types.filter_map(|line| line.split(' ').next()) {
            let has_help = text.contains(&format!("# HELP {metric} "));
            assert!(has_help, "{metric} has no HELP text");
        }
    }

    fn low_pool() -> Pool {
        Pool {
            network: NetworkId(1),
            name: Name::new("app").unwrap(),
            subnet: Prefix("10.0.0.0/24".parse().unwrap()),
            capacity: 253,
            leased: 14,
            in_use: 203,
            held: 0,
            percent: 81,
            low: true,
            blocks: Vec::new(),
        }
    }
}
