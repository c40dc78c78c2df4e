//! JSON summary of a network for `weft network inspect`.

use serde_json::json;
use weft_contract::DataplaneView;
use weft_core::{
    model::PeerRecord,
    overlay::{self, DataplaneState},
};

pub(super) fn peers(
    overlay: &overlay::OverlayState,
    actual: &DataplaneState,
) -> Vec<serde_json::Value> {
    let programmed = |peer: &PeerRecord| {
        let vni = overlay
            .subnet_of(peer.address.0.addr())
            .and_then(|subnet| subnet.vni);
        vni.and_then(|vni| actual.fdb.get(&(vni, peer.mac))) == Some(&peer.vtep)
    };
    let shown = overlay.peers().map(|(endpoint, peer)| {
        json!({
            "endpoint": endpoint,
            "address": peer.address,
            "others": peer.others,
            "mac": peer.mac,
            "vtep": peer.vtep,
            "programmed": programmed(peer),
        })
    });
    shown.collect()
}

/// Summarises whether the kernel state is as desired; `weft debug dataplane` shows all details.
pub(super) fn summary(view: &DataplaneView) -> serde_json::Value {
    let differing = view.compared.iter().filter(|one| one.differs()).count();
    let last = view.last.as_ref();
    let error = last.and_then(|last| last.outcome.as_ref().err());
    json!({
        "carries_packets": view.carries_packets,
        "as_desired": view.is_as_desired(),
        "differences": differing,
        "problem": view.problem.as_ref().or(error),
    })
}
