//! Keyrings and certificate authorities from members that send false data.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tempfile::tempdir;
use weft_cluster::{
    calls::requests::{MemberRequest, VoterReply},
    context::{entropy, propose},
    trust::authority::AuthoritiesReply,
};
use weft_core::{
    allocator::Action,
    model::{ClusterId, NodeId},
    wire::{
        ca_rotation::CommittedAuthorities,
        codec,
        keyring::{ClusterKey, CommittedKeyring, KeyId, Keyring},
    },
};
use weft_transport::{
    streams::{CallRejection, Caller, Handler, Service},
    trust::{Ca, CaSigned, Credentials},
};

use super::cluster::{Node, Spy, TestCluster};

const CLUSTER: ClusterId = ClusterId(7);
const ATTACKER: NodeId = NodeId(3);

/// A member with a valid certificate that claims to be a voter and sends false data.
struct Attacker {
    ring: CaSigned<CommittedKeyring>,
    authorities: CaSigned<AuthoritiesReply>,
}

impl Handler for Attacker {
    fn call(
        &self,
        _caller: Caller,
        _service: Service,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, CallRejection>> {
        let answer = match codec::decode::<MemberRequest>(&request).unwrap() {
            MemberRequest::Ring => codec::encode(&VoterReply::Has(self.ring.clone())),
            MemberRequest::Authorities => codec::encode(&VoterReply::Has(self.authorities.clone())),
            MemberRequest::Fetch(_)
            | MemberRequest::Certify(_)
            | MemberRequest::Trust(_)
            | MemberRequest::RotateCa { .. }
            | MemberRequest::Effect(_)
            | MemberRequest::Ports(_)
            | MemberRequest::NetworkUse(_)
            | MemberRequest::StartAllocator
            | MemberRequest::Diagnose(_)
            | MemberRequest::NetworkOptions(_)
            | MemberRequest::Bench(_)
            | MemberRequest::Compare(..)
            | MemberRequest::Forward(_)
            | MemberRequest::TransferAddress(_) => panic!("unexpected request"),
        };
        Box::pin(async { Ok(answer.into()) })
    }
}

#[tokio::test]
async fn keyring_and_authorities_are_accepted_only_from_voters() {
    let (cluster, disks) = (TestCluster::new(), (tempdir().unwrap(), tempdir().unwrap()));
    let voter = cluster.start(1, &disks.0, Spy::new().0).await;
    let member = cluster.start(2, &disks.1, Spy::new().0).await;
    cluster.init_cluster(&voter).await;
    store_identity(&cluster, &member, 2);
    let before = member.controller.trust.keys.own_ring().await.unwrap();
    let own = Ca::create(CLUSTER).unwrap();
    let forged = CommittedKeyring {
        version: 99,
        keys: Keyring::new(KeyId(9), ClusterKey::random(&mut entropy())),
    };
    // The cluster's own authorities, with a version after which no other version is possible.
    let settled = AuthoritiesReply::new(CommittedAuthorities {
        version: u64::MAX,
        signs: cluster.ca().cert_der.clone(),
        other: None,
        skips_unreachable: false,
    });
    let attacker = Arc::new(Attacker {
        ring: CaSigned::sign(&own, CLUSTER, forged).unwrap(),
        authorities: CaSigned::sign(&own, CLUSTER, settled).unwrap(),
    });
    let address = cluster.answer_as(ATTACKER, attacker);

    let given = member
        .controller
        .trust
        .keys
        .fetch_from((ATTACKER, address))
        .await;
    let trusted = member
        .controller
        .trust
        .authorities
        .fetch_authorities_from((ATTACKER, address));
    trusted.await.unwrap();

    assert!(!given.unwrap());
    assert_eq!(
        member.controller.trust.keys.own_ring().await.unwrap(),
        before
    );
    let identity = member
        .controller
        .cluster
        .parts
        .store
        .identity()
        .unwrap()
        .unwrap();
    let credentials = Credentials::from_bytes(&identity.credentials).unwrap();
    assert_eq!(credentials.trusts_version(), 0);
}

#[tokio::test]
async fn older_keyring_of_a_voter_is_not_adopted_again() {
    let (cluster, disks) = (TestCluster::new(), (tempdir().unwrap(), tempdir().unwrap()));
    let voter = cluster.start(1, &disks.0, Spy::new().0).await;
    let member = cluster.start(2, &disks.1, Spy::new().0).await;
    cluster.init_cluster(&voter).await;
    store_identity(&cluster, &member, 2);
    let own = &voter.controller.cluster.parts;
    let old = own.raft.read(|state| state.ring()).unwrap();
    let key = ClusterKey::random(&mut entropy());
    let added = propose(&voter.controller.cluster.parts.raft, Action::AddKey { key });
    added.await.unwrap();
    let address = own.handle.address(NodeId(1)).await.unwrap().unwrap();

    let given = member
        .controller
        .trust
        .keys
        .fetch_from((NodeId(1), address))
        .await;
    let newest = member.controller.trust.keys.own_ring().await.unwrap();
    // A member can replay an older keyring that it received from a voter.
    let settled = AuthoritiesReply::new(own.raft.read(|state| state.authorities()).unwrap());
    let again = Arc::new(Attacker {
        ring: CaSigned::sign(cluster.ca(), CLUSTER, old).unwrap(),
        authorities: CaSigned::sign(cluster.ca(), CLUSTER, settled).unwrap(),
    });
    let address = cluster.answer_as(ATTACKER, again);
    member
        .controller
        .trust
        .keys
        .fetch_from((ATTACKER, address))
        .await
        .unwrap();

    assert!(given.unwrap());
    let agreed = own.raft.read(|state| state.ring());
    assert_eq!((newest.version, Some(&newest)), (1, agreed.as_ref()));
    assert_eq!(
        member.controller.trust.keys.own_ring().await.unwrap(),
        newest
    );
}

/// Stores the identity that makes a node a member.
fn store_identity(cluster: &TestCluster, node: &Node, number: u64) {
    let identity = cluster.identity(NodeId(number));
    node.controller
        .cluster
        .parts
        .store
        .set_identity(&identity)
        .unwrap();
}
