//! Lookup of host names without the C library.
//!
//! `getaddrinfo`, `getpwnam` and their relatives load the NSS modules of the host. In a statically linked program, a module
//! that was built for another glibc ends the process with a signal. So Weft never calls them, and never passes a text to
//! `connect` or `bind`.
//!
//! The host's `getent` resolves names instead: it uses the same modules in a process of its own. Without that program, as in
//! an image `FROM scratch`, names are resolved with `/etc/hosts` and the name servers in `/etc/resolv.conf`.

mod dns;
pub mod exchange;
mod resolv_conf;

use std::{
    cell::Cell,
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    process::Stdio,
    time::Duration,
};

use tokio::{fs, io::AsyncReadExt, net::TcpStream, process::Command, time::timeout};

pub use resolv_conf::ResolvConf;

/// Time after which a lookup fails.
const LOOKUP_MAX: Duration = Duration::from_secs(30);
/// The exit code of `getent` for a name that it cannot resolve.
const GETENT_NOT_FOUND: i32 = 2;

thread_local! {
    static USES_GETENT: Cell<bool> = const { Cell::new(true) };
}

/// Lets the lookups of this thread start no process. Waiting for one may need a handler of SIGCHLD, which a library must not install.
pub fn disable_getent_on_this_thread() {
    USES_GETENT.set(false);
}

/// Returns the addresses of a host name or IP address, at least one. Dropping the future ends the lookup.
pub async fn lookup(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Some(address) = parse_address(host, port) {
        return Ok(vec![address]);
    }
    // `getent` would read a leading hyphen as an option.
    if host.is_empty() || host.starts_with('-') {
        return Err(invalid(host, "a host name"));
    }
    let mut addresses = timeout(LOOKUP_MAX, lookup_name(host, port)).await??;
    let mut seen = BTreeSet::new();
    addresses.retain(|address| seen.insert(*address));
    if addresses.is_empty() {
        let message = format!("no address found for the name {host}");
        return Err(io::Error::new(io::ErrorKind::NotFound, message));
    }
    Ok(addresses)
}

/// Like [`lookup`], but blocks the calling thread, which may belong to a runtime.
pub fn lookup_blocking(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let run = || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build()?.block_on(lookup(host, port))
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, run)?;
        let panicked = |_panic| io::Error::other("the lookup of a name panicked");
        thread.join().map_err(panicked)?
    })
}

/// Connects to `HOST:PORT`. Tries the addresses of the host one after the other.
pub async fn connect(authority: &str) -> io::Result<TcpStream> {
    let (host, port) = authority
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host, port.parse().ok()?)))
        .ok_or_else(|| invalid(authority, "HOST:PORT"))?;
    let addresses = lookup(host.trim_matches(['[', ']']), port).await?;
    TcpStream::connect(addresses.as_slice()).await
}

async fn lookup_name(name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let hosts = read_or_empty("/etc/hosts").await;
    let listed = hosts_addresses(&hosts, name, port);
    if USES_GETENT.get()
        && let Some(mut addresses) = getent(name, port).await
    {
        // `getent` omits a family in which the host has only a loopback address, but that address is reachable.
        addresses.extend(listed.iter().filter(|address| address.ip().is_loopback()));
        return Ok(addresses);
    }
    if !listed.is_empty() {
        return Ok(listed);
    }
    if is_same_name(name, "localhost") {
        let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        return Ok(loopback.map(|ip| SocketAddr::new(ip, port)).into());
    }
    let addresses = dns::lookup(&ResolvConf::of_host().await, name).await?;
    let addresses = addresses.into_iter().map(|ip| SocketAddr::new(ip, port));
    Ok(addresses.collect())
}

/// Resolves a name with the host's NSS configuration. Returns `None` if the host has no working `getent`.
async fn getent(name: &str, port: u16) -> Option<Vec<SocketAddr>> {
    let mut command = Command::new("getent");
    command.args(["ahosts", name]).stdin(Stdio::null());
    command.env_remove("NOTIFY_SOCKET");
    let output = command.kill_on_drop(true).output().await.ok()?;
    let has_answered = matches!(output.status.code(), Some(0 | GETENT_NOT_FOUND));
    has_answered.then(|| {
        let text = String::from_utf8_lossy(&output.stdout);
        let first_word = |line: &str| parse_address(line.split_whitespace().next()?, port);
        let mut addresses: Vec<_> = text.lines().filter_map(first_word).collect();
        // On a host without an IPv4 address, `getent` prints IPv4 addresses as `::ffff:127.0.0.1`.
        for address in &mut addresses {
            address.set_ip(address.ip().to_canonical());
        }
        addresses
    })
}

/// Returns the addresses of a name in the text of a hosts(5).
fn hosts_addresses(hosts: &str, name: &str, port: u16) -> Vec<SocketAddr> {
    let address = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address = words.next()?;
        let is_listed = words.any(|listed| is_same_name(listed, name));
        is_listed.then(|| parse_address(address, port))?
    };
    hosts.lines().filter_map(address).collect()
}

/// Parses an IP address. An IPv6 address may have a numeric scope, as in `fe80::1%2`.
fn parse_address(text: &str, port: u16) -> Option<SocketAddr> {
    let plain = text.parse().map(|ip| SocketAddr::new(ip, port));
    plain.or_else(|_| format!("[{text}]:{port}").parse()).ok()
}

fn is_same_name(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(|name| name.trim_end_matches('.'));
    one.eq_ignore_ascii_case(other)
}

/// Reads the beginning of a file of the host's resolver, such as `hosts` or `resolv.conf`. An error gives an empty text.
pub async fn read_or_empty(path: impl AsRef<std::path::Path>) -> String {
    /// Lists of blocked hosts have some megabytes.
    const FILE_MAX: u64 = 64 << 20;
    let mut bytes = Vec::new();
    if let Ok(file) = fs::File::open(path).await {
        let _partial = file.take(FILE_MAX).read_to_end(&mut bytes).await;
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

fn invalid(text: &str, expected: &str) -> io::Error {
    let message = format!("`{text}` is not {expected}");
    io::Error::new(io::ErrorKind::InvalidInput, message)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn hosts_file_gives_all_addresses_of_a_name_or_alias() {
        let hosts =
            "# 192.0.2.9 db\n192.0.2.1\tdb.example DB\n192.0.2.2 web # db\nx db\n2001:db8::1 db\n";

        let found = hosts_addresses(hosts, "db", 1);

        let expected = ["192.0.2.1:1", "[2001:db8::1]:1"];
        assert_eq!(found, expected.map(|text| text.parse().unwrap()));
    }

    #[tokio::test]
    async fn connects_to_a_name_or_an_address() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();

        for host in ["localhost", "127.0.0.1"] {
            let stream = connect(&format!("{host}:{}", address.port())).await;

            assert_eq!(stream.unwrap().peer_addr().unwrap(), address);
        }
    }

    #[tokio::test]
    async fn malformed_hosts_and_ports_are_rejected() {
        for authority in ["localhost", "localhost:65536", ":80", "--help:80"] {
            let error = connect(authority).await.unwrap_err();

            assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{authority}");
        }
    }

    #[tokio::test]
    async fn blocking_lookup_works_inside_a_runtime() {
        let local = lookup_blocking("localhost", 1).unwrap();
        let scoped = lookup_blocking("fe80::1%2", 1).unwrap();

        assert!(local.contains(&(Ipv4Addr::LOCALHOST, 1).into()));
        assert_eq!(scoped, ["[fe80::1%2]:1".parse().unwrap()]);
    }
}
