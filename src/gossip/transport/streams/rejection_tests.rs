//! Rejected certificates: both sides get a message of one line that contains the remedy.

use bytes::Bytes;

use super::{
    CloseReason, Dialer, Limits, Service, Tls,
    testing::{Cluster, Listening, TIME_LIMIT, until},
};
use crate::{
    core::model::{NodeId, UnixMillis},
    trust::Credentials,
};

/// The credentials of both sides, the expected error of the caller, and the reason that the called node counts.
struct Case {
    called: Credentials,
    caller: Credentials,
    asked_for: u64,
    caller_reads: &'static str,
    called_counts: CloseReason,
}

#[tokio::test]
async fn rejected_certificate_is_reported_on_both_sides_in_one_line() {
    let (ours, other) = (Cluster::new(1), Cluster::new(2));
    let run_out = |node| ours.credentials_at(node, UnixMillis(0));
    let foreign_caller = Credentials {
        ca_cert_der: ours.ca.cert_der.clone(),
        ..Cluster::new(1).credentials(5)
    };
    let cases = [
        Case {
            called: run_out(2),
            caller: ours.credentials(5),
            asked_for: 2,
            caller_reads: "is not valid now: check the clocks",
            called_counts: CloseReason::RefusedByCaller,
        },
        Case {
            called: ours.credentials(2),
            caller: run_out(5),
            asked_for: 2,
            caller_reads: "rejects this node's certificate",
            called_counts: CloseReason::CertificateNotValidNow,
        },
        Case {
            called: other.credentials(2),
            caller: ours.credentials(5),
            asked_for: 2,
            caller_reads: "belongs to another cluster",
            called_counts: CloseReason::RefusedByCaller,
        },
        Case {
            called: ours.credentials(2),
            caller: foreign_caller,
            asked_for: 2,
            caller_reads: "rejects this node's certificate",
            called_counts: CloseReason::ForeignCertificate,
        },
        Case {
            called: ours.credentials(2),
            caller: ours.credentials(5),
            asked_for: 3,
            caller_reads: "belongs to another node now: the address of the called node is out of date",
            called_counts: CloseReason::Handshake,
        },
    ];

    for case in cases {
        let called = Tls::new(&case.called).unwrap();
        let called = Listening::echo(called, Limits::default()).await;
        let caller = Dialer::new(Tls::new(&case.caller).unwrap(), &Limits::default());

        let (asked_for, empty) = (NodeId(case.asked_for), Bytes::new());
        let answer = caller
            .call(asked_for, called.addr, Service::Raft, empty, TIME_LIMIT)
            .await;

        let line = answer.unwrap_err().to_string();
        assert!(line.contains(case.caller_reads), "{line}");
        assert_eq!(line.lines().count(), 1, "{line}");
        let counted = || called.tls.stats().refused;
        until(|| counted().get(&case.called_counts) == Some(&1)).await;
        assert_eq!(counted().len(), 1, "{:?}", counted());
        // The called node has no fault if the caller wanted another one.
        let lines = case
            .called_counts
            .advice(false)
            .map(|advice| advice.lines().count());
        assert_eq!(
            lines,
            (asked_for == case.called.node).then_some(1),
            "{line}"
        );
    }
}
