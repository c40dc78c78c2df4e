//! Certificates, signing requests and authorities with arbitrary content: unsigned, signed by a node, and signed by the
//! authority. A certificate is accepted only with the authority's signature.
//!
//! Input: the signer, the time of the check in days, then the content.
#![no_main]

use fuzz::{
    authority::{authority, member, named, node_key, ours, signed, signed_at},
    world::{CLUSTER, ME, peer},
};
use libfuzzer_sys::fuzz_target;
use weft::{
    core::{
        model::{NodeId, UnixMillis},
        wire::{
            ca_rotation::{CommittedAuthorities, OtherAuthority},
            renewal::CertificateStatus,
        },
    },
    runtime::{
        streams::{Tls, check_seed},
        trust::{CertifiedName, Credentials, VALID_FOR, key_digest, validity},
    },
};

/// A day, in milliseconds.
const DAY: i64 = 24 * 60 * 60 * 1_000;

fuzz_target!(init: fuzz::daemon_seeds::write_if_asked(), |input: (u8, i8, &[u8])| {
    let (signer, days, bytes) = input;
    let ca = authority();
    let (shown, by_authority) = match signer % 3 {
        0 => (bytes.to_vec(), false),
        1 => (signed(node_key().der(), bytes), false),
        _ => (signed(&ca.key_der, bytes), true),
    };
    let at = UnixMillis(signed_at().0.saturating_add_signed(i64::from(days) * DAY));
    certificate(&shown, at, by_authority);
    request(&shown);
    authorities(&shown, by_authority);
    kept(&shown, bytes);
});

/// Checks it as the certificate of a caller, of a called node, and of a seed node.
fn certificate(shown: &[u8], at: UnixMillis, by_authority: bool) {
    let (member, ca) = (member(), authority());
    let name = CertifiedName::of(shown);
    let valid = validity(shown);
    let caller = member.check_caller(&[shown], at);
    let called = member.check_called(peer(0), &[shown], at);
    let seed = check_seed((ca.digest(), Some(CLUSTER)), &[shown, &ca.cert_der], at);
    let names = |node: NodeId| name.as_ref().is_ok_and(|name| *name == named(node));
    // The certificate of a caller is checked more strictly than by TLS: it is rejected if it cannot be parsed completely.
    let is_valid = || {
        valid
            .as_ref()
            .map_or(true, |valid| in_time(valid.status(at)))
    };
    if let Ok(node) = caller {
        assert!(by_authority && names(node) && valid.is_ok() && is_valid());
    }
    if called.is_ok() {
        assert!(by_authority && is_valid());
    }
    if seed.is_ok() {
        assert!(by_authority && is_valid());
        assert!(name.as_ref().is_ok_and(|name| name.cluster == CLUSTER));
    }
    // A joining node that knows the authority only from the certificate chain.
    drop(check_seed((ca.digest(), None), &[shown, shown], at));
    let with_authority = member.check_caller(&[shown, &ca.cert_der], at);
    assert_eq!(with_authority.is_ok(), caller.is_ok());
}

fn in_time(status: CertificateStatus) -> bool {
    match status {
        // Differences below one second are accepted, because X.509 times have whole seconds.
        CertificateStatus::Valid | CertificateStatus::NotYetValid => true,
        CertificateStatus::Expired => false,
    }
}

/// Uses it as the signing request of a joining node, which gets only its key certified and no other requested content.
fn request(shown: &[u8]) {
    let node = peer(0);
    let certified = authority().sign(shown, named(node), (signed_at(), VALID_FOR));
    let key = key_digest(shown);
    let Ok(cert) = certified else {
        return;
    };
    assert!(key.is_ok());
    let member = member();
    assert_eq!(CertifiedName::of(&cert).ok(), Some(named(node)));
    assert_eq!(member.check_caller(&[&cert], signed_at()), Ok(node));
    assert!(member.check_called(node, &[&cert], signed_at()).is_ok());
    assert!(member.check_called(ME, &[&cert], signed_at()).is_err());
}

/// Uses it as the certificate of another authority, and as its cross-signed certificate.
fn authorities(shown: &[u8], by_authority: bool) {
    let ours = ours();
    let other = |other| CommittedAuthorities {
        version: 1,
        signs: ours.ca_cert_der.clone(),
        other,
        skips_unreachable: false,
    };
    let (cert_der, cross_der) = (shown.to_vec(), shown.to_vec());
    let next = other(Some(OtherAuthority::Next {
        cert_der,
        cross_der,
    }));
    let promoted = CommittedAuthorities {
        signs: shown.to_vec(),
        ..other(Some(OtherAuthority::Former {
            cert_der: ours.ca_cert_der.clone(),
            cross_der: shown.to_vec(),
            since: signed_at(),
        }))
    };
    let alone = CommittedAuthorities {
        signs: shown.to_vec(),
        ..other(None)
    };
    assert!(ours.trusting(alone).is_err());
    for agreed in [next, promoted] {
        let Ok(changed) = ours.trusting(agreed) else {
            continue;
        };
        assert!(by_authority, "the new authority is not cross-signed");
        // A certificate that the authority issued to a member does not make the member an authority.
        assert!(member().check_caller(&[shown], signed_at()).is_err());
        drop(Tls::new(&changed));
    }
}

/// Uses it as a node's stored credentials, and as a renewed certificate.
fn kept(shown: &[u8], bytes: &[u8]) {
    let ca = authority();
    if let Ok(certified) = node_key().certified(ca.cert_der.clone(), shown.to_vec()) {
        drop(Tls::new(&certified));
    }
    drop(ours().renewed(ca.cert_der.clone(), shown.to_vec()));
    drop(ours().renewed(shown.to_vec(), shown.to_vec()));
    if let Ok(kept) = Credentials::from_bytes(bytes) {
        let again = Credentials::from_bytes(&kept.to_bytes());
        assert_eq!(again.ok(), Some(kept));
    }
}
