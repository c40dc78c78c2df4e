//! Configures the kernel's WireGuard through generic netlink.

use std::{
    fmt::Debug,
    io,
    net::{IpAddr, Ipv6Addr},
    time::{Duration, UNIX_EPOCH},
};

use netlink_packet_generic::{
    GenlFamily, GenlHeader, GenlMessage,
    ctrl::{GenlCtrl, GenlCtrlCmd, nlas::GenlCtrlAttrs},
};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr as IpAttribute,
    WireguardAttribute as Attribute, WireguardCmd, WireguardMessage, WireguardPeer,
    WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use rtnetlink::{
    packet_core::{Emitable, NLM_F_ACK, NLM_F_DUMP, NetlinkMessage, ParseableParametrized},
    sys::protocols::NETLINK_GENERIC,
};
use weft_core::overlay::{PeerChange, PeerConfig, PeerStatus, WireguardSecret};
use weft_wireguard::control::DeviceStatus;

use super::WIREGUARD_INTERFACE;
use crate::linux::kernel::netlink::single_request;

/// Maximum number of peers in a message, because an attribute is limited to 64 KiB.
const PEERS_MAX: usize = 200;

pub(super) fn configure(key: &WireguardSecret, port: u16) -> io::Result<()> {
    let attributes = vec![Attribute::PrivateKey(key.0), Attribute::ListenPort(port)];
    call(WireguardCmd::SetDevice, attributes, NLM_F_ACK).map(drop)
}

pub(super) fn apply(changes: &[PeerChange]) -> io::Result<()> {
    for changes in changes.chunks(PEERS_MAX) {
        let peers = Attribute::Peers(changes.iter().map(encode).collect());
        call(WireguardCmd::SetDevice, vec![peers], NLM_F_ACK)?;
    }
    Ok(())
}

pub(super) fn status() -> io::Result<DeviceStatus> {
    let mut status = DeviceStatus::default();
    let parts = call(WireguardCmd::GetDevice, Vec::new(), NLM_F_DUMP)?;
    for attribute in parts.into_iter().flat_map(|part| part.attributes) {
        if let Attribute::PublicKey(key) = attribute {
            status.key = key;
        } else if let Attribute::ListenPort(port) = attribute {
            status.port = port;
        } else if let Attribute::Peers(peers) = attribute {
            for attribute in peers.into_iter().flat_map(|peer| peer.0) {
                decode(attribute, &mut status.peers);
            }
        }
    }
    Ok(status)
}

fn encode(change: &PeerChange) -> WireguardPeer {
    let config = match change {
        PeerChange::Set(config) => config,
        PeerChange::Remove(key) => {
            let remove = PeerAttribute::Flags(WireguardPeerFlags::RemoveMe);
            return WireguardPeer(vec![PeerAttribute::PublicKey(*key), remove]);
        }
    };
    // Not `ReplaceAllowedIps`: the peer would have no address for a moment, and lose packets.
    let allowed = WireguardAllowedIp(vec![
        IpAttribute::Family(WireguardAddressFamily::Ipv6),
        IpAttribute::IpAddr(config.address.into()),
        IpAttribute::Cidr(128),
    ]);
    let mut attributes = vec![
        PeerAttribute::PublicKey(config.key),
        PeerAttribute::PresharedKey(config.preshared.0),
        PeerAttribute::PersistentKeepalive(PeerConfig::KEEPALIVE_SECONDS),
        PeerAttribute::AllowedIps(vec![allowed]),
    ];
    attributes.extend(config.endpoint.map(PeerAttribute::Endpoint));
    WireguardPeer(attributes)
}

/// Adds an attribute to the last peer. Each peer starts with its key, which is repeated if the peer continues in the next message.
fn decode(attribute: PeerAttribute, peers: &mut Vec<PeerStatus>) {
    match (attribute, peers.last_mut()) {
        (PeerAttribute::PublicKey(key), Some(peer)) if peer.config.key == key => {}
        (PeerAttribute::PublicKey(key), _) => peers.push(PeerStatus {
            config: PeerConfig {
                key,
                preshared: WireguardSecret::default(),
                address: Ipv6Addr::UNSPECIFIED,
                endpoint: None,
            },
            handshake_age: None,
            sent: 0,
            received: 0,
        }),
        (PeerAttribute::PresharedKey(key), Some(peer)) => peer.config.preshared.0 = key,
        (PeerAttribute::Endpoint(endpoint), Some(peer)) => peer.config.endpoint = Some(endpoint),
        (PeerAttribute::TxBytes(bytes), Some(peer)) => peer.sent = bytes,
        (PeerAttribute::RxBytes(bytes), Some(peer)) => peer.received = bytes,
        (PeerAttribute::LastHandshake(time), Some(peer)) if time.seconds > 0 => {
            let time = UNIX_EPOCH + Duration::from_secs(time.seconds.unsigned_abs());
            peer.handshake_age = Some(time.elapsed().unwrap_or_default());
        }
        (PeerAttribute::AllowedIps(allowed), Some(peer)) => {
            for attribute in allowed.into_iter().flat_map(|allowed| allowed.0) {
                if let IpAttribute::IpAddr(IpAddr::V6(address)) = attribute {
                    peer.config.address = address;
                }
            }
        }
        _ => {}
    }
}

fn call(
    cmd: WireguardCmd,
    mut attributes: Vec<Attribute>,
    flags: u16,
) -> io::Result<Vec<WireguardMessage>> {
    attributes.push(Attribute::IfName(WIREGUARD_INTERFACE.to_owned()));
    let mut message = GenlMessage::from_payload(WireguardMessage { cmd, attributes });
    message.set_resolved_family_id(family_id()?);
    request(message, flags)
}

/// Returns the number that the kernel has assigned to WireGuard's messages.
fn family_id() -> io::Result<u16> {
    let name = WireguardMessage::family_name().to_owned();
    let query = GenlCtrl {
        cmd: GenlCtrlCmd::GetFamily,
        nlas: vec![GenlCtrlAttrs::FamilyName(name)],
    };
    let response = request(GenlMessage::from_payload(query), NLM_F_ACK)?;
    for attribute in response.into_iter().flat_map(|part| part.nlas) {
        if let GenlCtrlAttrs::FamilyId(id) = attribute {
            return Ok(id);
        }
    }
    Err(io::ErrorKind::Unsupported.into())
}

/// Sends a request, and returns the parts of the response.
fn request<F>(message: GenlMessage<F>, flags: u16) -> io::Result<Vec<F>>
where
    F: GenlFamily + Emitable + ParseableParametrized<[u8], GenlHeader> + Debug,
{
    let parts = single_request(NETLINK_GENERIC, NetlinkMessage::from(message), flags)?;
    Ok(parts.into_iter().map(|part| part.payload).collect())
}
