//! Checks which required features the kernel supports, in a temporary namespace.

use std::{fmt, fs, path::Path};

use rtnetlink::{LinkBridge, LinkUnspec, LinkVeth, LinkVxlan};

use crate::linux::kernel::{link, namespace, netlink::Netlink};

/// Links in the temporary namespace.
const BRIDGE: &str = "probe-br";
const PORT: &str = "probe-a";
/// The requirements that a process of root meets.
const DIRECTORY: &str = "a directory for network namespaces";
const PERMISSION: &str = "the permission to create network namespaces (CAP_SYS_ADMIN)";

/// A requirement of the data plane that this host does not meet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Missing {
    /// The requirement.
    pub what: &'static str,
    /// The error.
    pub reason: String,
}

impl Missing {
    /// Returns whether the process lacks a privilege. Otherwise the kernel lacks a feature.
    #[doc(hidden)]
    pub fn needs_root(&self) -> bool {
        [DIRECTORY, PERMISSION].contains(&self.what)
    }

    /// As [`Self::needs_root`], for the text of a requirement. The released API of drivers has only texts.
    #[doc(hidden)]
    pub fn text_needs_root(text: &str) -> bool {
        text.contains(PERMISSION) || text.contains(DIRECTORY)
    }
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.what, self.reason)
    }
}

/// Optional features of this host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Features {
    /// Whether networks route between their subnets, for IPv4 and IPv6.
    pub(crate) routes: [bool; 2],
    /// Whether ports of a bridge can be isolated, which needs Linux 4.18.
    pub(crate) isolates: bool,
}

/// Returns the optional features, or the missing requirements.
pub(crate) async fn detect(directory: &Path) -> Result<Features, Vec<Missing>> {
    let created = fs::create_dir_all(directory).map_err(|error| Missing {
        what: DIRECTORY,
        reason: format!("{}: {error}", directory.display()),
    });
    match (created, detect_features().await) {
        (Ok(()), detected) => detected,
        (Err(first), detected) => Err([vec![first], detected.err().unwrap_or_default()].concat()),
    }
}

/// As [`detect`], without the directory.
pub(crate) async fn detect_features() -> Result<Features, Vec<Missing>> {
    let mut missing = Vec::new();
    let opened = namespace::in_new_namespace(|| {
        Ok((Netlink::open()?, [false, true].map(namespace::can_route)))
    });
    match opened.await {
        Ok((netlink, routes)) => {
            missing.extend(try_links(&netlink).await);
            if missing.is_empty() {
                let isolates = can_isolate(&netlink).await;
                return Ok(Features { routes, isolates });
            }
        }
        Err(error) => missing.push(Missing {
            what: PERMISSION,
            reason: error.to_string(),
        }),
    }
    Err(missing)
}

/// Isolates a port of a temporary bridge. Older kernels ignore the request.
async fn can_isolate(netlink: &Netlink) -> bool {
    let index = async |name| Some(link::find(netlink, name).await.ok()??.index);
    let (Some(bridge), Some(port)) = (index(BRIDGE).await, index(PORT).await) else {
        return false;
    };
    let attach = LinkUnspec::new_with_index(port).controller(bridge).build();
    let attached = link::set(netlink, attach).await;
    let isolated = link::isolate(netlink, port).await;
    let found = link::find(netlink, PORT).await;
    attached.is_ok() && isolated.is_ok() && matches!(found, Ok(Some(found)) if found.is_isolated)
}

async fn try_links(netlink: &Netlink) -> Vec<Missing> {
    const VNI: u32 = 1;
    let tried = [
        ("bridges", LinkBridge::new(BRIDGE).build()),
        ("veth pairs", LinkVeth::new(PORT, "probe-b").build()),
        (
            "VXLAN links",
            LinkVxlan::new("probe-vx", VNI).port(1).build(),
        ),
    ];
    let mut missing = Vec::new();
    for (what, message) in tried {
        if let Err(error) = link::add(netlink, message).await {
            let reason = error.to_string();
            missing.push(Missing { what, reason });
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requirement_and_its_text_agree_on_the_need_for_root() {
        for (what, needs_root) in [
            (DIRECTORY, true),
            (PERMISSION, true),
            ("VXLAN links", false),
        ] {
            let reason = "Operation not permitted".to_owned();
            let missing = Missing { what, reason };

            assert_eq!(missing.needs_root(), needs_root, "{missing}");
            assert_eq!(
                Missing::text_needs_root(&missing.to_string()),
                needs_root,
                "{missing}"
            );
        }
    }

    #[test]
    fn error_text_does_not_decide_the_need_for_root() {
        let missing = Missing {
            what: "bridges",
            reason: "No such file or directory".to_owned(),
        };

        assert!(!missing.needs_root());
    }
}
