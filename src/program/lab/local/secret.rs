//! The secrets and the seeds of a local cluster that is formed from a secret.

use std::{
    fs, io,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
};

use weft_transport::trust::SharedSecrets;

use super::{LOOPBACK, LocalCluster, UNDERLAY, address, isolation};

/// The name of the seeds. No name server has it (RFC 6761).
const SEEDS_NAME: &str = "seeds.weft.test";
/// The files of the resolver that the name replaces, in the mount namespace of this process.
const HOSTS: &str = "/etc/hosts";
const HOST_CONF: &str = "/etc/host.conf";
/// The index of the first stale address, and their number. No node has one of them.
const STALE_FROM: usize = 220;
const STALE_COUNT: usize = 20;

/// What the name of the seeds resolves to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SeedRecords {
    Current,
    Empty,
    /// Only addresses without a host.
    Stale,
}

pub(super) struct ClusterSecrets {
    /// All secrets so far, oldest first.
    secrets: Vec<String>,
    /// For each node, its number of steps in the replacement of secrets. Three replace one.
    steps: Vec<usize>,
    /// The files that are mounted for the name of the seeds; empty if the seeds are addresses.
    mounted: Vec<&'static str>,
}

impl LocalCluster {
    /// Lets all nodes start with the same secret and seeds.
    pub(crate) fn use_secret(&mut self) -> anyhow::Result<()> {
        self.secrets = Some(Box::new(ClusterSecrets {
            secrets: vec![SharedSecrets::generate()?],
            steps: vec![0; self.nodes.len()],
            mounted: Vec::new(),
        }));
        Ok(())
    }

    pub(crate) fn has_secret(&self) -> bool {
        self.secrets.is_some()
    }

    /// Gives the nodes one name instead of the addresses of their seeds.
    pub(crate) fn name_seeds(&mut self) -> io::Result<()> {
        self.set_seed_records(SeedRecords::Current)?;
        let host_conf = self.directory.join("host.conf");
        // Otherwise glibc returns only the first address of a name.
        fs::write(&host_conf, "multi on\n")?;
        for (file, target) in [(self.hosts_file(), HOSTS), (host_conf, HOST_CONF)] {
            if let Some(secrets) = &mut self.secrets
                && (target == HOSTS || Path::new(target).exists())
            {
                isolation::mount_on(&file, Path::new(target))?;
                secrets.mounted.push(target);
            }
        }
        Ok(())
    }

    pub(crate) fn set_seed_records(&self, records: SeedRecords) -> io::Result<()> {
        let addresses = match records {
            SeedRecords::Current => self.seed_addresses(),
            SeedRecords::Empty => Vec::new(),
            SeedRecords::Stale => (STALE_FROM..STALE_FROM + STALE_COUNT)
                .map(|index| address(UNDERLAY, index))
                .collect(),
        };
        let lines = addresses
            .iter()
            .map(|address| format!("{address} {SEEDS_NAME}\n"));
        let localhost = format!("{} localhost\n", address(LOOPBACK, 0));
        // A mount keeps the file, so it is changed in place.
        fs::write(self.hosts_file(), localhost + &lines.collect::<String>())
    }

    /// Gives a node the next list of secrets for its next start.
    pub(crate) fn advance_secret(&mut self, index: usize) -> anyhow::Result<()> {
        if let Some(ClusterSecrets { secrets, steps, .. }) = self.secrets.as_deref_mut() {
            steps[index] += 1;
            let former = secrets.last().cloned().unwrap_or_default();
            while secrets.len() <= steps[index].div_ceil(3) {
                let next = SharedSecrets::generate()?;
                // One pair in 256 is refused.
                if SharedSecrets::parse(&format!("{former},{next}"), "default").is_ok() {
                    secrets.push(next);
                }
            }
        }
        Ok(())
    }

    /// Adds the secrets and the seeds of a node to `weft up`, if the cluster has any.
    pub(super) fn add_secret(&self, index: usize, command: &mut Command) {
        let Some(ClusterSecrets {
            secrets,
            steps,
            mounted,
        }) = self.secrets.as_deref()
        else {
            return;
        };
        let old = steps[index] / 3;
        let list = match steps[index] % 3 {
            0 => secrets[old].clone(),
            1 => format!("{},{}", secrets[old], secrets[old + 1]),
            _ => format!("{},{}", secrets[old + 1], secrets[old]),
        };
        let addresses =
            Vec::from_iter(self.seed_addresses().iter().map(Ipv4Addr::to_string)).join(",");
        let seeds = if mounted.is_empty() {
            &addresses
        } else {
            SEEDS_NAME
        };
        command.env("WEFT_SECRET", list).args(["--join", seeds]);
    }

    fn seed_addresses(&self) -> Vec<Ipv4Addr> {
        let public = (0..self.nodes.len()).filter(|index| self.nat.is_public(*index));
        public.map(Self::public_address).collect()
    }

    fn hosts_file(&self) -> PathBuf {
        self.directory.join("hosts")
    }
}

impl Drop for ClusterSecrets {
    fn drop(&mut self) {
        for target in &self.mounted {
            // Otherwise the mount ends with this process.
            let _ = isolation::unmount(Path::new(target));
        }
    }
}
