//! Connects the TAP device of a virtual machine to an endpoint's link in the host's namespace.
//!
//! Two filters (tc-mirred(8)) redirect all frames between both. Unlike with a bridge, the host's IP stack and firewall never see
//! them, and the guest can use the MAC address of the link. The alias of the device records the connection.

use std::{collections::BTreeMap, fmt, fs, io};

use nix::errno::Errno;
use rtnetlink::{
    LinkUnspec,
    packet_route::{
        RouteNetlinkMessage,
        link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage},
        tc::{
            TcAction, TcActionAttribute, TcActionMirror, TcActionMirrorOption, TcActionOption,
            TcActionType, TcAttribute, TcFilterU32, TcFilterU32Option, TcHandle, TcMessage,
            TcMirror, TcMirrorActionType, TcOption, TcU32Key, TcU32Selector, TcU32SelectorFlags,
        },
    },
};

use crate::{
    DataplaneError,
    core::model::EndpointId,
    linux::{
        Kernel,
        kernel::{
            address,
            link::{self, KernelLink},
            netlink::{
                Netlink, NetlinkChange, errno,
                libc_errno::{EEXIST, ENODEV, ENOENT},
                refused,
            },
        },
    },
};

/// Handle of an ingress queueing discipline, `ffff:`.
const INGRESS: u32 = 0xffff_0000;
/// Handle of the first u32 filter, `800::800`. With a fixed handle, a repeated join replaces the filter.
const FILTER: u32 = 0x8000_0800;
/// Priority 1, and the protocol `ETH_P_ALL` in network byte order.
const ALL_FRAMES: TcHandle = TcHandle {
    major: 1,
    minor: 3_u16.to_be(),
};

/// Content of the alias of a connected device.
struct TapAlias {
    endpoint: EndpointId,
    link: String,
    /// Whether Weft has created the device, and therefore deletes it.
    is_created: bool,
}

impl TapAlias {
    fn of(tap: &KernelLink) -> Option<Self> {
        let mut words = tap.alias.as_ref()?.strip_prefix("weft-tap ")?.split(' ');
        Some(Self {
            endpoint: words.next()?.parse().ok()?,
            link: words.next()?.to_owned(),
            is_created: words.next()? == "created",
        })
    }
}

impl fmt::Display for TapAlias {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let origin = if self.is_created {
            "created"
        } else {
            "adopted"
        };
        write!(f, "weft-tap {} {} {origin}", self.endpoint, self.link)
    }
}

impl Kernel {
    /// Connects a TAP device to the link of an endpoint. The call can be repeated. If `is_created`, the device is deleted when it
    /// is disconnected.
    pub async fn connect_tap(
        name: &str,
        is_created: bool,
        endpoint: EndpointId,
        link: &str,
    ) -> Result<(), DataplaneError> {
        let what = format!("connect {name}");
        let rejected = |reason: &str| refused(&what)(io::Error::other(reason));
        let host = open()?;
        let tap = link::find(&host, name).await?;
        let tap = tap.ok_or_else(|| rejected("it no longer exists"))?;
        let outer = link::find(&host, link).await?;
        let outer = outer.ok_or_else(|| {
            rejected("the endpoint is in a network namespace: run `weft endpoint leave` first")
        })?;
        let before = TapAlias::of(&tap);
        if let Some(other) = before.as_ref().filter(|alias| alias.endpoint != endpoint) {
            return Err(rejected(&format!(
                "endpoint {} uses it: choose another name",
                other.endpoint
            )));
        }
        if !is_tap(&host, &tap).await.map_err(refused(&what))? {
            return Err(rejected("it is not a TAP device: choose another name"));
        }
        let addresses = address::list(&host).await?;
        if tap.bridge != 0 || address::of(tap.index, &addresses).next().is_some() {
            return Err(rejected(
                "it has an IP address or is in a bridge: choose another name",
            ));
        }
        match host.execute(add_ingress(&tap)).await {
            Err(error) if errno(&error) != EEXIST => return Err(without_filters(name)(error)),
            Err(_) if before.is_none() => {
                return Err(rejected(
                    "it has ingress filters of another program: choose another name",
                ));
            }
            Ok(()) | Err(_) => {}
        }
        let alias = TapAlias {
            endpoint,
            link: link.to_owned(),
            is_created: before.as_ref().map_or(is_created, |alias| alias.is_created),
        };
        let connected = connect(&host, &tap, &outer, &alias).await;
        if connected.is_err() && before.is_none() {
            // The first error is reported, not that of the cleanup.
            let _ = disconnect(&host, &tap, &alias).await;
        }
        connected
    }

    /// Disconnects a TAP device, if it exists and belongs to this endpoint.
    pub async fn disconnect_tap(name: &str, endpoint: EndpointId) -> Result<(), DataplaneError> {
        let host = open()?;
        if let Some(tap) = link::find(&host, name).await?
            && let Some(alias) = TapAlias::of(&tap).filter(|alias| alias.endpoint == endpoint)
        {
            disconnect(&host, &tap, &alias).await?;
        }
        Ok(())
    }

    /// Disconnects the TAP devices whose endpoints no longer have a link. Errors are logged.
    pub async fn disconnect_stale_taps() {
        if let Err(error) = disconnect_stale().await {
            tracing::warn!(%error, "cannot disconnect the TAP devices of former endpoints");
        }
    }
}

/// Returns the connected TAP devices among these links, by the name of the endpoint's link.
pub(crate) fn by_connected_link(links: &[KernelLink]) -> BTreeMap<String, &KernelLink> {
    let connected = links
        .iter()
        .filter_map(|tap| Some((TapAlias::of(tap)?.link, tap)));
    connected.collect()
}

async fn disconnect_stale() -> Result<(), DataplaneError> {
    let host = open()?;
    let links = link::list(&host).await?;
    for tap in &links {
        if let Some(alias) = TapAlias::of(tap)
            && !links.iter().any(|link| link.name == alias.link)
        {
            disconnect(&host, tap, &alias).await?;
        }
    }
    Ok(())
}

fn open() -> Result<Netlink, DataplaneError> {
    Netlink::open().map_err(refused("open a netlink socket"))
}

fn without_filters(name: &str) -> impl FnOnce(io::Error) -> DataplaneError {
    refused(format!(
        "redirect the frames of {name} with the kernel modules sch_ingress, cls_u32 and act_mirred"
    ))
}

async fn is_tap(host: &Netlink, link: &KernelLink) -> io::Result<bool> {
    let mut request = LinkMessage::default();
    request.header.index = link.index;
    let RouteNetlinkMessage::NewLink(found) =
        host.get(RouteNetlinkMessage::GetLink(request)).await?
    else {
        return Ok(false);
    };
    let kind = LinkInfo::Kind(InfoKind::Tun);
    let has_kind = |part: &_| matches!(part, LinkAttribute::LinkInfo(all) if all.contains(&kind));
    // A TUN device has the same kind, but no MAC address.
    Ok(found.attributes.iter().any(has_kind) && link.mac.is_some())
}

async fn connect(
    host: &Netlink,
    tap: &KernelLink,
    outer: &KernelLink,
    alias: &TapAlias,
) -> Result<(), DataplaneError> {
    let what = format!("set up link {}", tap.name);
    let marked = LinkUnspec::new_with_index(tap.index)
        .alias(alias.to_string())
        .mtu(outer.mtu);
    link::set(host, marked.build())
        .await
        .map_err(refused(&what))?;
    let filters = vec![
        add_ingress(outer).accept(EEXIST),
        redirect(tap, outer),
        redirect(outer, tap),
    ];
    let added = host.execute_all(filters).await;
    added.map_err(|(_, error)| without_filters(&tap.name)(error))?;
    for end in [tap, outer] {
        // Otherwise the host sends router solicitations into the network. A kernel without IPv6 has no such setting.
        let _ = fs::write(
            format!("/proc/sys/net/ipv6/conf/{}/disable_ipv6", end.name),
            "1",
        );
        let up = LinkUnspec::new_with_index(end.index).up().build();
        link::set(host, up).await.map_err(refused(&what))?;
    }
    Ok(())
}

async fn disconnect(
    host: &Netlink,
    tap: &KernelLink,
    alias: &TapAlias,
) -> Result<(), DataplaneError> {
    let failed = refused(format!("disconnect {}", tap.name));
    if alias.is_created {
        return link::remove(host, tap.index).await.map_err(failed);
    }
    // Without its filter, a device that is up would connect the guest to the host.
    let down = LinkUnspec::new_with_index(tap.index)
        .down()
        .alias("")
        .build();
    let changes = [
        RouteNetlinkMessage::SetLink(down),
        RouteNetlinkMessage::DelQueueDiscipline(ingress(tap)),
    ];
    // Another program may have removed the device or its filter.
    let missing = [ENODEV, ENOENT, Errno::EINVAL as i32];
    match host
        .execute_all(changes.map(NetlinkChange::existing).into())
        .await
    {
        Err((_, error)) if !missing.contains(&errno(&error)) => Err(failed(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn add_ingress(link: &KernelLink) -> NetlinkChange {
    NetlinkChange::create(RouteNetlinkMessage::NewQueueDiscipline(ingress(link)))
}

fn ingress(link: &KernelLink) -> TcMessage {
    let mut message = TcMessage::with_index(link.index.cast_signed());
    message.header.parent = TcHandle::INGRESS;
    message.header.handle = INGRESS.into();
    message.attributes = vec![TcAttribute::Kind("ingress".to_owned())];
    message
}

/// Returns the filter that sends all frames which `from` receives out of `to`.
fn redirect(from: &KernelLink, to: &KernelLink) -> NetlinkChange {
    let mut all = TcU32Selector::default();
    all.flags = TcU32SelectorFlags::Terminal;
    all.nkeys = 1;
    all.keys = vec![TcU32Key::default()];
    let mut target = TcMirror::default();
    target.generic.action = TcActionType::Stolen;
    target.eaction = TcMirrorActionType::EgressRedir;
    target.ifindex = to.index;
    let target = TcActionOption::Mirror(TcActionMirrorOption::Parms(target));
    let mut action = TcAction::default();
    action.attributes = vec![
        TcActionAttribute::Kind(TcActionMirror::KIND.to_owned()),
        TcActionAttribute::Options(vec![target]),
    ];
    let options = [
        TcFilterU32Option::Selector(all),
        TcFilterU32Option::Action(vec![action]),
    ];
    let mut message = TcMessage::with_index(from.index.cast_signed());
    message.header.parent = INGRESS.into();
    message.header.handle = FILTER.into();
    message.header.info = ALL_FRAMES.into();
    message.attributes = vec![
        TcAttribute::Kind(TcFilterU32::KIND.to_owned()),
        TcAttribute::Options(options.map(TcOption::U32).into()),
    ];
    NetlinkChange::replace(RouteNetlinkMessage::NewTrafficFilter(message))
}
