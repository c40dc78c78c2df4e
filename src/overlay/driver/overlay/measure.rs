//! Measures tunnels on request. The periodic probes need 30 s for each node.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use tokio::{sync::watch, time::timeout};
use weft_contract::TunnelRequest;
use weft_core::{
    model::{Instant, NodeId},
    overlay::{
        Probe, ProbeDepth, ProbeKind, ProbeMessage, Tunnel, TunnelMeasurement, TunnelResult,
    },
};

use super::Overlay;

/// Time between the starts of two measurements, so that their responses do not arrive at once.
const SPACING: Duration = Duration::from_micros(500);

/// The running measurements of all requests.
#[derive(Debug, Default)]
pub(super) struct Measurements {
    /// The number of the last probe or request. It decreases, and those of the periodic probes increase.
    last_number: AtomicU32,
    /// By the other node and the request. Receivers are notified when one ends.
    running: watch::Sender<BTreeMap<MeasurementKey, (Tunnel, TunnelMeasurement)>>,
}

/// The other node, the number of the request, and the position in it.
type MeasurementKey = (NodeId, u32, usize);

/// Removes the measurements of a request, also if it is cancelled.
struct RunningRequest<'a>(&'a Measurements, Vec<MeasurementKey>);

impl Drop for RunningRequest<'_> {
    fn drop(&mut self) {
        (self.0.running).send_modify(|all| self.1.iter().for_each(|key| drop(all.remove(key))));
    }
}

impl Measurements {
    pub(super) fn handle_message(&self, now: Instant, message: ProbeMessage) {
        let of_node = (message.from, 0, 0)..=(message.from, u32::MAX, usize::MAX);
        self.running.send_if_modified(|running| {
            let mut has_ended = false;
            for (_, (_, measurement)) in running.range_mut(of_node) {
                match message.kind {
                    ProbeKind::Response => measurement.handle_response(now, message.number),
                    ProbeKind::Request | ProbeKind::ThoroughRequest => measurement.handle_request(),
                }
                has_ended |= measurement.poll_timeout().is_none();
            }
            has_ended
        });
    }

    fn number(&self) -> u32 {
        !self.last_number.fetch_add(1, Ordering::Relaxed)
    }
}

impl Overlay {
    pub(super) async fn measure(&self, request: TunnelRequest) -> Vec<TunnelResult> {
        let Some(own) = self.probing.own_node() else {
            return Vec::new();
        };
        let (paths, measurements) = (self.update_tunnels(), &self.measurements);
        let is_wanted = |node| request.node.is_none_or(|wanted| wanted == node);
        let mut chosen = self.probing.with(|probes| probes.by_need(own));
        chosen.retain(|tunnel| is_wanted(tunnel.node));
        chosen.truncate(request.limit);
        let (id, mut start) = (measurements.number(), self.probing.now());
        let mut keys = RunningRequest(measurements, Vec::new());
        measurements.running.send_modify(|running| {
            for (tunnel, (_, size)) in chosen.iter().filter_map(|it| paths.get_key_value(it)) {
                let new =
                    TunnelMeasurement::new(start, *tunnel, *size, request.depth, request.slowdown);
                let key = (tunnel.node, id, keys.1.len());
                running.insert(key, (*tunnel, new));
                keys.1.push(key);
                start += SPACING;
            }
        });
        let mut changes = measurements.running.subscribe();
        loop {
            let (now, mut probes, mut due) = (self.probing.now(), Vec::new(), Vec::new());
            measurements.running.send_if_modified(|running| {
                for key in &keys.1 {
                    let Some((tunnel, measurement)) = running.get_mut(key) else {
                        continue;
                    };
                    let sent = measurement.poll(now, || measurements.number()).into_iter();
                    probes.extend(sent.map(|(number, size)| Probe {
                        tunnel: *tunnel,
                        number,
                        size,
                        is_thorough: false,
                    }));
                    due.extend(measurement.poll_timeout());
                }
                false
            });
            for probe in probes {
                if let Some((path, _)) = paths.get(&probe.tunnel) {
                    self.send_probe(own, probe, path);
                }
            }
            let Some(next) = due.into_iter().min() else {
                break;
            };
            let _is_due = timeout(next.saturating_duration_since(now), changes.changed()).await;
        }
        // A node may have removed its last endpoint meanwhile.
        let (remaining, now) = (self.update_tunnels(), self.probing.now());
        let running = changes.borrow();
        let ended = keys.1.iter().filter_map(|key| running.get(key));
        let ended = ended.filter(|(tunnel, _)| remaining.contains_key(tunnel));
        let ended: Vec<_> = ended.map(|(tunnel, it)| (*tunnel, it.result())).collect();
        drop(running);
        if request.depth == ProbeDepth::Reachability {
            return ended.into_iter().map(|(_, result)| result).collect();
        }
        let mut results = self.probing.with(|probes| {
            (ended.into_iter()).for_each(|(tunnel, result)| probes.record(now, tunnel, result));
            probes.results(now)
        });
        // An earlier fault may have ended.
        results.retain(|it| is_wanted(it.node) && (it.is_healthy() || it.age_s == 0));
        results
    }
}
