//! Packets and facts for the diagnosis.

pub(super) mod echoes;
pub(super) mod inspect;
pub(super) mod path_facts;
pub(super) mod ping;
pub(super) mod syn_probe;
pub(super) mod transfer_probe;
pub(super) mod tunnel_probes;
