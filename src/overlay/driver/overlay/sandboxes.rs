//! Sandboxes (network namespaces) of the endpoints. If an endpoint loses its interface, a new one is moved into the sandbox. If the
//! sandbox is gone, the endpoint leaves, unless a container engine manages the sandbox: the engine calls `leave` itself.

use std::collections::{BTreeMap, BTreeSet};

use weft_core::{
    model::EndpointId,
    overlay::{DataplaneState, LinkId},
};
use weft_dataplane::SandboxAttachment;

/// The sandbox of each endpoint.
#[derive(Debug, Default)]
pub(super) struct Sandboxes {
    placed: BTreeMap<EndpointId, SandboxAttachment>,
    /// Endpoints with a deleted sandbox that `next_lost` has not returned yet.
    vanished: BTreeSet<EndpointId>,
    /// Endpoints that lost only their interface and wait for a new one.
    lost: BTreeSet<EndpointId>,
}

impl Sandboxes {
    pub(super) fn remember(&mut self, placed: SandboxAttachment) {
        let endpoint = placed.placement.endpoint;
        self.vanished.remove(&endpoint);
        self.lost.remove(&endpoint);
        self.placed.insert(endpoint, placed);
    }

    pub(super) fn forget(&mut self, endpoint: EndpointId) {
        self.placed.remove(&endpoint);
        self.vanished.remove(&endpoint);
        self.lost.remove(&endpoint);
    }

    pub(super) fn next_lost(&mut self) -> Option<EndpointId> {
        self.vanished.pop_first()
    }

    /// Returns the endpoints with new interfaces that must be moved into their sandboxes.
    pub(super) fn lost(&self) -> Vec<EndpointId> {
        self.lost.iter().copied().collect()
    }

    /// Returns the sandbox of an endpoint if it is one of these.
    pub(super) fn waiting(&self, endpoint: EndpointId) -> Option<SandboxAttachment> {
        self.placed.get(self.lost.get(&endpoint)?).cloned()
    }

    /// Records that the new interface was moved into the endpoint's sandbox.
    pub(super) fn handle_placed(&mut self, endpoint: EndpointId) {
        self.lost.remove(&endpoint);
    }

    /// Returns whether Weft moved the endpoint into its sandbox, not a container engine.
    fn is_ours(&self, endpoint: EndpointId) -> bool {
        let placed = self.placed.get(&endpoint);
        placed.is_some_and(|placed| placed.sandbox.is_some())
    }

    /// Finds endpoints without an interface in their sandbox. Returns those whose sandbox is gone; the others become `lost`.
    pub(super) fn find_lost(
        &mut self,
        actual: &DataplaneState,
        is_there: impl Fn(&SandboxAttachment) -> bool,
    ) -> Vec<EndpointId> {
        let has_link = |endpoint: &EndpointId| {
            let id = LinkId::Endpoint(*endpoint);
            actual.links.contains_key(&id)
        };
        let linkless = self
            .placed
            .iter()
            .filter(|(endpoint, _)| !has_link(endpoint) || self.lost.contains(endpoint))
            .map(|(endpoint, placed)| (*endpoint, is_there(placed)));
        let (lost, gone): (Vec<_>, Vec<_>) = linkless.partition(|(_, is_there)| *is_there);
        let gone = gone.into_iter().map(|(endpoint, _)| endpoint);
        let gone: Vec<EndpointId> = gone.filter(|endpoint| self.is_ours(*endpoint)).collect();
        for endpoint in &gone {
            self.placed.remove(endpoint);
        }
        self.vanished.extend(&gone);
        self.lost = lost.into_iter().map(|(endpoint, _)| endpoint).collect();
        gone
    }
}

#[cfg(test)]
mod tests {
    use weft_core::{model::Mac, overlay::Link};
    use weft_dataplane::{Placement, SandboxId};

    use super::*;

    #[test]
    fn endpoint_without_interface_is_gone_or_lost_depending_on_its_sandbox() {
        let mut sandboxes = Sandboxes::default();
        sandboxes.remember(placed(1));
        sandboxes.remember(placed(2));

        let gone = sandboxes.find_lost(&DataplaneState::default(), |placed| {
            placed.sandbox == Some(SandboxId(1))
        });

        assert_eq!(gone, [EndpointId(2)]);
        assert_eq!(sandboxes.lost(), [EndpointId(1)]);
        assert_eq!(sandboxes.next_lost(), Some(EndpointId(2)));
        assert_eq!(sandboxes.next_lost(), None);
    }

    #[test]
    fn endpoint_stays_lost_until_its_new_interface_is_in_the_sandbox() {
        let mut sandboxes = Sandboxes::default();
        sandboxes.remember(placed(1));
        sandboxes.remember(placed(2));
        assert_eq!(
            sandboxes.find_lost(&DataplaneState::default(), |_| true),
            []
        );

        let made_again = with_links(&[1, 2]);
        sandboxes.handle_placed(EndpointId(1));

        assert_eq!(sandboxes.find_lost(&made_again, |_| true), []);
        assert_eq!(sandboxes.lost(), [EndpointId(2)]);
        assert_eq!(sandboxes.find_lost(&made_again, |_| false), [EndpointId(2)]);
        assert_eq!(sandboxes.lost(), []);
    }

    #[test]
    fn endpoint_in_a_sandbox_of_an_engine_is_never_reported_as_gone() {
        let mut sandboxes = Sandboxes::default();
        let by_engine = SandboxAttachment {
            sandbox: None,
            ..placed(1)
        };
        sandboxes.remember(by_engine.clone());

        assert_eq!(
            sandboxes.find_lost(&DataplaneState::default(), |_| false),
            []
        );
        assert_eq!(sandboxes.lost(), []);
        assert_eq!(
            sandboxes.find_lost(&DataplaneState::default(), |_| true),
            []
        );
        assert_eq!(sandboxes.lost(), [by_engine.placement.endpoint]);
        assert_eq!(sandboxes.next_lost(), None);
    }

    #[test]
    fn endpoint_that_left_is_not_checked() {
        let mut sandboxes = Sandboxes::default();
        sandboxes.remember(placed(1));

        sandboxes.forget(EndpointId(1));

        assert_eq!(
            sandboxes.find_lost(&DataplaneState::default(), |_| false),
            []
        );
    }

    fn with_links(endpoints: &[u8]) -> DataplaneState {
        let link = |n: &u8| {
            let bridge = Link::Bridge {
                gateways: BTreeSet::new(),
                mtu: 1450,
            };
            (LinkId::Endpoint(EndpointId(u128::from(*n))), bridge)
        };
        DataplaneState {
            links: endpoints.iter().map(link).collect(),
            ..DataplaneState::default()
        }
    }

    fn placed(n: u8) -> SandboxAttachment {
        SandboxAttachment {
            path: format!("/{n}").into(),
            sandbox: Some(SandboxId(u64::from(n))),
            link: format!("weft{n}"),
            placement: Placement {
                endpoint: EndpointId(u128::from(n)),
                mac: Mac([2, 0, 0, 0, 0, n]),
                addresses: Vec::new(),
                name: None,
                prefix: "eth".to_owned(),
                routes: Vec::new(),
            },
        }
    }
}
