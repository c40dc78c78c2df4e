//! What each member must know of overlay networks: their options, and the types in which a driver reports its tunnels.

mod compared;
mod encryption;
mod mtu;
mod tunnels;
mod underlay;

pub use weft_protocol::paths::{ProbeKey, UnderlayRecord};

pub use self::{
    compared::{ComparedItem, StateItemKind},
    encryption::{
        ENCRYPTED_OPTION, PeerChange, PeerConfig, PeerStatus, WIREGUARD_PREFIX, WireguardKeys,
        WireguardPeers, WireguardPublicKey, WireguardRecord, WireguardSecret, is_encrypted,
        set_encrypted, wireguard_address, wireguard_node,
    },
    mtu::{MTU_OPTIONS, MtuFit, mtu_option},
    tunnels::{PATH_MTUS, PacketSize, ProbeDepth, Tunnel, TunnelFault, TunnelResult},
    underlay::{TunnelSettings, Underlay},
};
