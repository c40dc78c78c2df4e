//! The hosts: network namespaces on one bridge, with their processes, processor time and traffic.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    io::Write as _,
    ops::RangeInclusive,
    path::PathBuf,
    process::{self, Stdio},
    time::Duration,
};

use anyhow::{Context, ensure};
use nix::{time::clock_getcpuclockid, unistd::Pid};
use tokio::process::Command;
use weft_lab::local::launcher::NodeFiles;

/// A host, numbered from 1. Its address is `10.1.0.NUMBER`.
pub(crate) type Host = u8;

/// The hosts of one cluster. This process must be the first one of new mount, network and process namespaces.
pub(crate) struct Hosts {
    size: u8,
    /// The processor time of each process when it was seen last.
    spent: BTreeMap<i32, Duration>,
    /// The same for the wake-ups of each thread.
    woken: BTreeMap<PathBuf, u64>,
}

/// What the processes of all hosts have used so far.
pub(crate) struct Usage {
    pub(crate) processor: Duration,
    /// Voluntary context switches: a thread has waited for an event.
    pub(crate) wake_ups: u64,
}

impl Hosts {
    /// Creates the hosts. Their directories are in memory, and their neighbour entries are static.
    pub(crate) fn create(size: u8) -> anyhow::Result<Self> {
        let hosts = Self {
            size,
            spent: BTreeMap::new(),
            woken: BTreeMap::new(),
        };
        let mac = |host: Host| format!("02:00:00:00:00:{host:02x}");
        fs::create_dir_all("/run/netns")?;
        run("mount -t tmpfs lab /run/netns", "")?;
        run("sysctl -qwe net.bridge.bridge-nf-call-iptables=0", "")?;
        let mut links = "link add br0 up type bridge mcast_snooping 0\n".to_owned();
        let mut forwarding = String::new();
        for host in hosts.all() {
            let mac = mac(host);
            writeln!(links, "netns add h{host}")?;
            writeln!(
                links,
                "link add p{host} master br0 type veth peer name eth0 address {mac} netns h{host}"
            )?;
            writeln!(links, "link set p{host} addrgenmode none up")?;
            writeln!(forwarding, "fdb add {mac} dev p{host} master static")?;
        }
        run("ip -batch -", &links)?;
        run("bridge -batch -", &forwarding)?;
        for host in hosts.all() {
            fs::create_dir_all(files(host).directory())?;
            let mut commands = format!(
                "link set lo up\nlink set eth0 addrgenmode none\nlink set eth0 up\naddress add 10.1.0.{host}/24 dev eth0\n"
            );
            for other in hosts.all().filter(|other| *other != host) {
                let mac = mac(other);
                writeln!(commands, "neigh add 10.1.0.{other} lladdr {mac} dev eth0")?;
            }
            run(&format!("ip -netns h{host} -batch -"), &commands)?;
        }
        Ok(hosts)
    }

    pub(crate) fn all(&self) -> RangeInclusive<Host> {
        1..=self.size
    }

    /// Returns the processor time of all other processes so far.
    pub(crate) fn processor_time(&mut self) -> anyhow::Result<Duration> {
        for entry in fs::read_dir("/proc")? {
            let name = entry?.file_name();
            let pid = name.to_str().and_then(|name| name.parse().ok());
            // The process may have ended meanwhile.
            if let Some(pid) = pid.filter(|pid| *pid != 1)
                && let Ok(time) = clock_getcpuclockid(Pid::from_raw(pid)).and_then(|it| it.now())
            {
                self.spent.insert(pid, time.into());
            }
        }
        Ok(self.spent.values().sum())
    }

    /// Returns the resident bytes of all other processes. Each counts the pages of its program, as on a host of its own.
    pub(crate) fn resident(&self) -> anyhow::Result<u64> {
        let mut kibibytes = 0;
        for pid in self.spent.keys() {
            // The process may have ended meanwhile.
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            if let Some(size) = status.lines().find_map(|line| line.strip_prefix("VmRSS:")) {
                kibibytes += size.trim_end_matches("kB").trim().parse::<u64>()?;
            }
        }
        Ok(kibibytes * 1_024)
    }

    pub(crate) fn usage(&mut self) -> anyhow::Result<Usage> {
        let processor = self.processor_time()?;
        // Processes and threads may have ended meanwhile.
        let processes = self.spent.keys();
        let threads = processes.flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task")));
        for thread in threads.flatten().flatten().map(|thread| thread.path()) {
            let status = fs::read_to_string(thread.join("status")).unwrap_or_default();
            let mut lines = status.lines();
            if let Some(count) =
                lines.find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))
            {
                self.woken.insert(thread, count.trim().parse()?);
            }
        }
        Ok(Usage {
            processor,
            wake_ups: self.woken.values().sum(),
        })
    }
}

/// Returns the files of the node on a host.
pub(crate) fn files(host: Host) -> NodeFiles {
    NodeFiles::new(format!("/run/netns/.hosts/{host}").into())
}

/// Returns a command that runs a program on a host.
pub(crate) fn command(host: Host) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/h{host}"));
    command.args(["nice", "-n", "10"]);
    command
}

/// Returns the bytes that each host has sent so far, with all headers.
pub(crate) fn sent() -> anyhow::Result<Vec<u64>> {
    let counters = fs::read_to_string("/proc/self/net/dev")?;
    let ports = counters.lines().filter_map(|line| {
        let (port, numbers) = line.trim().strip_prefix('p')?.split_once(':')?;
        let received = numbers.split_whitespace().next()?.parse::<u64>().ok()?;
        Some((port.parse::<Host>().ok()?, received))
    });
    Ok(ports.collect::<BTreeMap<_, _>>().into_values().collect())
}

/// Drops the packets between hosts that match one of these nftables expressions, and no others.
pub(crate) fn drop_packets(matches: &[String]) -> anyhow::Result<()> {
    let mut rules = "flush ruleset\n".to_owned();
    if !matches.is_empty() {
        rules += "add table bridge lab\nadd chain bridge lab lab { type filter hook forward priority 0; }\n";
    }
    for matched in matches {
        writeln!(rules, "add rule bridge lab lab {matched} drop")?;
    }
    run("nft -f -", &rules)
}

/// Runs a command of words without spaces.
pub(crate) fn run(command: &str, input: &str) -> anyhow::Result<()> {
    let mut words = command.split(' ');
    let mut child = process::Command::new(words.next().unwrap_or_default())
        .args(words)
        .stdin(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {command}"))?;
    let mut stdin = child.stdin.take().context("no input")?;
    stdin.write_all(input.as_bytes())?;
    drop(stdin);
    ensure!(child.wait()?.success(), "{command} failed");
    Ok(())
}
