//! Trust between the nodes: keys, certificates, joins and removals.

pub mod authority;
pub mod certificate;
pub(super) mod client;
mod ended_members;
pub(super) mod ephemeral;
pub(super) mod invitations;
mod join_batches;
pub(super) mod joins;
pub(super) mod keys;
pub mod node_removal;
mod time_disputes;

use std::sync::Arc;

use self::{client::TrustClient, time_disputes::TimeDisputes};
use super::{
    AuthorityRotation, Certificates, Context, DatagramKeys, Dependencies, JoinService, NodeRemoval,
};

/// The services for keys, certificates and the admission of nodes.
#[derive(Clone)]
pub struct TrustServices {
    /// The certificates of this node and of others.
    pub certificates: Certificates,
    /// The certificate authority.
    pub authorities: AuthorityRotation,
    /// The keys of datagrams.
    pub keys: DatagramKeys,
    /// Removal of nodes.
    pub removal: NodeRemoval,
    /// Joining nodes.
    pub joins: JoinService,
    pub(super) client: TrustClient,
    _time_disputes: Arc<TimeDisputes>,
}

impl TrustServices {
    pub(super) fn new(parts: &Dependencies, context: &Context) -> Self {
        let trust = TrustClient::new(parts, context);
        let certificates = Certificates::new(parts, context, &trust);
        let authorities = AuthorityRotation::new(parts, context, &trust, &certificates);
        let keys = DatagramKeys::new(parts, context, &trust, &certificates, &authorities);
        let removal = NodeRemoval::new(parts, context, &authorities, &keys, trust.own_removal());
        let joins = JoinService::new(parts, context, &certificates, &authorities, &removal);
        Self {
            certificates,
            authorities,
            keys,
            removal,
            joins,
            client: trust,
            _time_disputes: context.faults().register(TimeDisputes(parts.tls.clone())),
        }
    }
}
