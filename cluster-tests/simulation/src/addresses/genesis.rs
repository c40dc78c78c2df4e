//! The state of a new cluster.

use rand::rngs::StdRng;
use weft_core::{
    allocator::{Action, ActionResult, Allocator, Proposal, Secret, TokenSecret},
    model::{ClusterId, Hlc, Name, NodeId},
    wire::keyring::{ClusterKey, KeyId, Keyring},
};

pub(super) fn founded(rng: &mut StdRng) -> Allocator {
    let mut state = Allocator::default();
    let founded = state.apply(&Proposal {
        at: Hlc(1),
        request: 1,
        action: Action::Genesis {
            cluster: ClusterId(7),
            ca_cert_der: Vec::new(),
            ca_key_der: Secret(Vec::new()),
            keyring: Keyring::new(KeyId(1), ClusterKey::random(rng)),
            token_secret: TokenSecret([0; 16]),
            founder: NodeId(99),
            name: Name::new("founder").expect("a short name"),
        },
    });
    assert_eq!(founded, Ok(ActionResult::Done));
    state.take_new_entries();
    state
}
