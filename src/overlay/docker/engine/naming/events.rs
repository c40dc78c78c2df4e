//! Applies the events of containers.

use std::collections::BTreeSet;

use weft_core::model::UnixMillis;

use super::ContainerNaming;
use crate::engine::{
    follow::ReconcileScope,
    listing::{Actor, EngineContainer, EngineEvent},
    new_endpoints::ConnectedEndpoint,
};

impl ContainerNaming {
    /// Returns what to reconcile after an event.
    pub(in crate::engine) async fn handle_event(&mut self, event: EngineEvent) -> ReconcileScope {
        let nothing = ReconcileScope::Networks(BTreeSet::new());
        match (event.kind.as_str(), event.action.as_str()) {
            // At `create`, because the engine does not answer while the container starts.
            ("container", "create" | "start" | "update") => {
                self.known.containers.record_name(&event);
                self.known
                    .containers
                    .inspect(&self.engine.client, &event.actor.id);
                nothing
            }
            ("container", "kill") => {
                if self.record_signal(&event.actor) {
                    return ReconcileScope::Container(event.actor.id);
                }
                nothing
            }
            ("container", action)
                if action.starts_with("health_status") || matches!(action, "pause" | "unpause") =>
            {
                if !self.known.containers.endpoints(&event.actor.id).is_empty() {
                    self.known
                        .containers
                        .inspect(&self.engine.client, &event.actor.id);
                }
                nothing
            }
            ("container", "rename") => {
                // Not the attribute `oldName`: a label of the image can replace it.
                if let Some(old) = self.known.containers.name(&event.actor.id) {
                    self.old_names.handle_rename(&event.actor.id, old);
                }
                self.known.containers.record_name(&event);
                ReconcileScope::Container(event.actor.id)
            }
            ("container", "destroy") => {
                let id = &event.actor.id;
                let had_problem = self.known.containers.has_failed(id);
                self.known.containers.remove(id);
                self.old_names.remove(id);
                self.readiness.remove(id);
                self.uplinks.remove(id);
                self.outside.check(&self.known, id);
                self.report_warnings();
                self.places.take(id);
                if let Err(error) = self.engine.controller.engine.forget_container(id).await {
                    tracing::debug!(%error, "cannot forget the addresses of a removed container");
                }
                if had_problem {
                    ReconcileScope::All
                } else {
                    nothing
                }
            }
            ("network", "connect") => self.handle_connect(event),
            ("network", "disconnect") => self.handle_other_network(event),
            _ => nothing,
        }
    }

    /// Notes the event `kill` of a container. Returns whether the container is stopping.
    pub(super) fn record_signal(&mut self, container: &Actor) -> bool {
        let id = &container.id;
        let signal = container
            .attributes
            .get("signal")
            .map_or("", String::as_str);
        let endpoints = self.known.containers.endpoints(id).into_values();
        self.readiness
            .handle_signal(id, self.known.containers.get(id), signal, endpoints)
    }

    /// Returns what to reconcile after a container was connected to a network.
    fn handle_connect(&mut self, event: EngineEvent) -> ReconcileScope {
        if event
            .actor
            .attributes
            .get("type")
            .is_some_and(|driver| *driver != self.engine.driver)
        {
            return self.handle_other_network(event);
        }
        let network = event.actor.id;
        let Some(container) = event.actor.attributes.get("container") else {
            return ReconcileScope::Networks(BTreeSet::new());
        };
        self.known
            .containers
            .inspect(&self.engine.client, container);
        let at = UnixMillis(event.time / 1_000_000);
        match self.new_endpoints.handle_connect(&network, container, at) {
            ConnectedEndpoint::Found(endpoint) => {
                self.known
                    .containers
                    .record_endpoint(container, &network, endpoint);
                ReconcileScope::Container(container.clone())
            }
            ConnectedEndpoint::Listed => ReconcileScope::Container(container.clone()),
            ConnectedEndpoint::Unknown => ReconcileScope::Networks([network].into()),
        }
    }

    /// Returns what to reconcile after an event that adds no endpoint of Weft: a container has left a network, or entered one of another
    /// driver.
    fn handle_other_network(&mut self, event: EngineEvent) -> ReconcileScope {
        let is_shared = self.known.networks.is_shared(&event.actor.id);
        if let Some(container) = event.actor.attributes.get("container") {
            let is_new_network =
                event.action == "connect" && !self.known.containers.endpoints(container).is_empty();
            if is_shared
                || is_new_network
                || self.uplinks.contains(container)
                || self
                    .known
                    .containers
                    .get(container)
                    .is_some_and(EngineContainer::has_network_labels)
            {
                self.known
                    .containers
                    .inspect(&self.engine.client, container);
            }
        }
        ReconcileScope::Networks(is_shared.then_some(event.actor.id).into_iter().collect())
    }
}
