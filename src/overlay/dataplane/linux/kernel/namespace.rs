//! Network namespaces. A bind mount keeps a namespace alive, so that a restarted daemon finds it.
//!
//! Code inside a namespace runs in a new thread that exits afterwards. So no thread of the runtime is ever in another
//! namespace, and the daemon never forks.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
};

use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, setns, unshare},
    sys::statfs::{NSFS_MAGIC, fstatfs},
};
use rtnetlink::packet_route::{
    RouteNetlinkMessage,
    nsid::{NsidAttribute, NsidMessage},
};
use tokio::{runtime::Handle, sync::oneshot};

use super::{netlink::Netlink, sysctls};
use crate::core::model::NetworkId;

/// The namespace of the calling thread.
pub(crate) const THREAD_NAMESPACE: &str = "/proc/thread-self/ns/net";

/// Where `ip netns` and the Docker engine mount named namespaces.
const NAMED: [&str; 2] = ["/run/netns", "/run/docker/netns"];

/// Settings under `/proc/sys/net` of a new namespace. Packets are forwarded between the subnets of a network. The links
/// get no automatic link-local addresses. All subnets share one bridge, so the kernel would send ICMP redirects for
/// packets between them; this is disabled. With the module `br_netfilter`, each bridged frame would also pass the hooks of IP.
const SYSCTLS: &[(&str, &str)] = &[
    ("ipv4/ip_forward", "1"),
    ("ipv4/conf/all/send_redirects", "0"),
    ("ipv4/conf/default/send_redirects", "0"),
    ("ipv6/conf/all/disable_ipv6", "0"),
    ("ipv6/conf/all/forwarding", "1"),
    ("ipv6/conf/default/addr_gen_mode", "1"),
    ("ipv6/conf/default/accept_ra", "0"),
    ("bridge/bridge-nf-call-arptables", "0"),
    ("bridge/bridge-nf-call-iptables", "0"),
    ("bridge/bridge-nf-call-ip6tables", "0"),
];

/// Runs `work` in a thread inside `namespace`, in the context of the runtime.
pub async fn inside<T: Send + 'static>(
    namespace: File,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    run_in_thread(move || {
        setns(&namespace, CloneFlags::CLONE_NEWNET)?;
        work()
    })
    .await
}

/// Runs `work` inside `namespace` in the calling thread, which is much faster than [`inside`]. It must not block.
///
/// # Panics
///
/// If the thread cannot return to its namespace.
pub(crate) fn visit<T>(namespace: &File, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let own = File::open(THREAD_NAMESPACE)?;
    // In a user namespace, the thread may lack the permission to return.
    setns(&own, CloneFlags::CLONE_NEWNET)?;
    setns(namespace, CloneFlags::CLONE_NEWNET)?;
    let done = work();
    let returned = setns(&own, CloneFlags::CLONE_NEWNET);
    assert_eq!(returned, Ok(()), "cannot return from a network namespace");
    done
}

/// Runs `work` in a thread inside a new namespace.
pub(crate) async fn in_new_namespace<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    run_in_thread(move || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        work()
    })
    .await
}

/// Drops a value with a socket in another thread. Closing a packet or nftables socket waits for an RCU grace period, which takes many
/// milliseconds.
pub(crate) fn close_in_background(socket: impl Send + 'static) {
    if let Ok(runtime) = Handle::try_current() {
        runtime.spawn_blocking(move || drop(socket));
    }
}

async fn run_in_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let runtime = Handle::current();
    let (answer, answered) = oneshot::channel();
    std::thread::Builder::new()
        .name("weft-netns".to_owned())
        .spawn(move || {
            let _context = runtime.enter();
            // The caller may have stopped waiting.
            let _ = answer.send(work());
        })?;
    let panicked = |_gone| io::Error::other("a thread in a network namespace panicked");
    answered.await.map_err(panicked)?
}

/// Creates a namespace that exists until [`remove`] is called, even if this process ends.
pub(crate) async fn create(path: &Path) -> io::Result<File> {
    let place = path.to_owned();
    in_new_namespace(move || {
        create_mount_point(&place)?;
        let mounted = bind(Path::new(THREAD_NAMESPACE), &place);
        if mounted.is_err() {
            fs::remove_file(&place)?;
        }
        mounted?;
        configure();
        File::open(&place)
    })
    .await
}

/// Restores the settings that [`create`] has given a namespace.
pub(crate) async fn restore_settings(namespace: &File) -> io::Result<()> {
    inside(namespace.try_clone()?, || {
        configure();
        Ok(())
    })
    .await
}

/// Configures the namespace of the calling thread. If `/proc/sys` stays read-only, it keeps the settings of the host.
fn configure() {
    for (name, value) in SYSCTLS {
        if let Err(error) = sysctls::set(name, value) {
            tracing::debug!(name, %error, "cannot change a setting of a network namespace, ignored");
        }
    }
}

/// Returns whether the namespace of the calling thread routes packets of an address family, or can be configured to. It writes no
/// setting: while another program has the RTNL lock, the kernel would repeat the write in a busy loop.
pub(crate) fn can_route(is_v6: bool) -> bool {
    let setting = match is_v6 {
        true => "ipv6/conf/all/forwarding",
        false => "ipv4/ip_forward",
    };
    sysctls::open_to_write(setting).is_ok() || !sysctls::differs(setting, "1").unwrap_or(true)
}

/// Opens a namespace. Returns `None` if there is none at the path.
pub(crate) fn open(path: &Path) -> io::Result<Option<File>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    Ok(is_namespace(&file)?.then_some(file))
}

/// Like [`open`]. If only the mount point is left, an earlier daemon may have had a mount namespace of its own, which its helper
/// processes keep alive. The namespace is then mounted here again.
pub(crate) fn open_or_adopt(path: &Path) -> io::Result<Option<File>> {
    let found = open(path)?;
    if found.is_some() || !path.exists() {
        return Ok(found);
    }
    let absolute = std::path::absolute(path)?;
    let own = number(&File::open(THREAD_NAMESPACE)?)?;
    // The daemon of another host, such as a container, may use the same path.
    let is_of_host =
        |process: &PathBuf| fs::metadata(process.join("ns/net")).is_ok_and(|net| net.ino() == own);
    let found = entries("/proc").filter(is_of_host).find_map(|process| {
        open(&process.join("root").join(absolute.strip_prefix("/").ok()?)).ok()?
    });
    if let Some(namespace) = &found {
        keep(path, namespace)?;
    }
    Ok(found)
}

/// Returns the inode number of a namespace. It is unique among the existing ones.
pub(crate) fn number(namespace: &File) -> io::Result<u64> {
    Ok(namespace.metadata()?.ino())
}

/// Returns the id that the namespace of `netlink` has for another one. It is negative until a link connects both.
pub(crate) async fn id_of(netlink: &Netlink, namespace: &File) -> Option<i32> {
    let mut request = NsidMessage::default();
    request
        .attributes
        .push(NsidAttribute::Fd(namespace.as_raw_fd().cast_unsigned()));
    let RouteNetlinkMessage::NewNsId(reply) = netlink
        .get(RouteNetlinkMessage::GetNsId(request))
        .await
        .ok()?
    else {
        return None;
    };
    reply.attributes.into_iter().find_map(|attribute| {
        let NsidAttribute::Id(id) = attribute else {
            return None;
        };
        Some(id)
    })
}

/// Returns the network namespaces of this host that have a name or a process, without duplicates and without the own
/// one.
pub(crate) fn visible() -> Vec<(PathBuf, File)> {
    let own = File::open(THREAD_NAMESPACE)
        .and_then(|own| number(&own))
        .ok();
    let mut seen: BTreeSet<u64> = own.into_iter().collect();
    let processes = entries("/proc").map(|process| process.join("ns/net"));
    let named = NAMED.iter().flat_map(|place| entries(place));
    let mut found = Vec::new();
    for path in named.chain(processes) {
        if let Ok(Some(namespace)) = open(&path)
            && let Ok(number) = number(&namespace)
            && seen.insert(number)
        {
            found.push((path, namespace));
        }
    }
    found
}

fn entries(place: &str) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(place).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// Restores the mount of an open namespace if it is missing.
pub(crate) fn keep(path: &Path, namespace: &File) -> io::Result<()> {
    if open(path)?.is_some() {
        return Ok(());
    }
    tracing::info!(path = %path.display(), "restored the missing mount of a network namespace");
    create_mount_point(path)?;
    let fd_path = format!("/proc/self/fd/{}", namespace.as_raw_fd());
    bind(Path::new(&fd_path), path)
}

/// Removes the mount of a namespace. The kernel deletes the namespace when no process uses it any more.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    if open(path)?.is_some() {
        umount2(path, MntFlags::MNT_DETACH)?;
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Returns the path of a network's namespace.
pub(crate) fn place(directory: &Path, network: NetworkId) -> PathBuf {
    directory.join(network.0.to_string())
}

/// Returns the networks that have an entry in the directory.
pub(crate) fn list(directory: &Path) -> io::Result<Vec<NetworkId>> {
    let mut networks = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.parse().ok());
        networks.extend(number.map(NetworkId));
    }
    networks.sort();
    Ok(networks)
}

/// Another program may have removed the directory.
fn create_mount_point(path: &Path) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    File::create(path).map(drop)
}

fn bind(from: &Path, to: &Path) -> io::Result<()> {
    let nothing = None::<&str>;
    Ok(mount(Some(from), to, nothing, MsFlags::MS_BIND, nothing)?)
}

fn is_namespace(file: &File) -> io::Result<bool> {
    Ok(fstatfs(file)?.filesystem_type() == NSFS_MAGIC)
}
