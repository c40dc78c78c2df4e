//! Carries out the [plan of the paths](weft_core::paths::PathPlan): the rules in the kernel, the peers of WireGuard, the listener
//! inside the tunnels, and the file of addresses.

pub(super) mod public_addresses;

use std::{
    convert::Infallible,
    io,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::time::sleep;
use weft_controller::{Faults, PeerReachability};
use weft_core::{
    model::NodeId,
    paths::{PathPlan, PathSettings},
};
use weft_dataplane::{PathPorts, PathRules};
use weft_driver::Overlay;
use weft_lifecycle::{StartingMember, addresses};
use weft_transport::{Handle, Stopped, host_address::is_own, listen_in_tunnels};

use crate::{
    config::{Config, RelayMode},
    drivers::namespaces,
};

/// Interval at which the rules are compared without a notification, and the delay after a failure.
const COMPARE_EVERY: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The paths of a node that can use WireGuard.
pub(super) struct PathKeeper {
    handle: Handle,
    overlay: Arc<Overlay>,
    rules: PathRules,
    data_dir: PathBuf,
    node: NodeId,
    listening: SocketAddr,
    /// The last plan that was carried out without an error.
    applied: Option<PathPlan>,
}

impl PathKeeper {
    /// Enables the paths of the node. Returns `None` if it cannot use WireGuard.
    pub(super) async fn start(
        config: &Config,
        relay: RelayMode,
        node: &mut StartingMember,
        overlay: &Arc<Overlay>,
    ) -> anyhow::Result<Option<Self>> {
        let earlier = std::mem::take(&mut node.earlier_paths);
        let StartingMember {
            handle, advertised, ..
        } = node;
        let Some(encryption) = overlay.encryption() else {
            return Ok(None);
        };
        let listening = advertised.listening();
        let settings = PathSettings {
            wireguard: *encryption.own_record().borrow(),
            port: listening.port(),
            is_address_own: !advertised.may_be_translated() || is_own(advertised.address.ip()),
            relays: relay == RelayMode::Auto,
        };
        let plan = handle.enable_paths(settings, earlier).await?;
        // Before the driver compares the peers, and would remove these.
        overlay.set_tunnels(plan.tunnels).await;
        let ports = PathPorts {
            gossip: listening.port(),
            wireguard: config.wireguard_port,
        };
        Ok(Some(Self {
            handle: handle.clone(),
            overlay: overlay.clone(),
            rules: PathRules::new(&namespaces(&config.socket), ports),
            data_dir: config.data_dir.clone(),
            node: handle.own_state().await?.identity.node,
            listening,
            applied: None,
        }))
    }

    /// Runs until the node stops. `serve` is called once, if the streams inside the tunnels need a listener of their own.
    pub(super) async fn run(
        mut self,
        reachability: PeerReachability,
        serve: impl FnOnce(TcpListener) -> io::Result<()>,
    ) -> Result<Infallible, Stopped> {
        let mut keys = self.overlay.encryption().ok_or(Stopped)?.own_record();
        keys.mark_changed();
        let mut plans = self.handle.path_plan();
        let mut serve = Some(serve);
        loop {
            let plan = plans.borrow_and_update().clone();
            let mut problems = Vec::new();
            if !plan.tunnels.is_empty() && serve.is_some() {
                let served = listen_in_tunnels(self.node, self.listening).and_then(|listener| {
                    let needed = listener.zip(serve.take());
                    needed.map_or(Ok(()), |(listener, serve)| serve(listener))
                });
                let failure = served.err();
                problems.extend(
                    failure.map(|error| format!("cannot listen inside the tunnels: {error}")),
                );
            }
            let failure = self.apply(&plan).await.err();
            problems.extend(failure.map(|error| format!("{error:#}")));
            let has_failed = !problems.is_empty();
            let warnings = Vec::new();
            reachability.report_faults("paths", Faults { problems, warnings });
            tokio::select! {
                changed = plans.changed() => changed.map_err(|_closed| Stopped)?,
                Ok(()) = keys.changed() => {
                    let record = *keys.borrow_and_update();
                    self.handle.set_wireguard_keys(record).await?;
                }
                () = self.rules.until_outdated() => self.applied = None,
                () = sleep(RETRY_AFTER), if has_failed => {}
                () = sleep(COMPARE_EVERY), if plan.needs_kernel() => self.applied = None,
            }
        }
    }

    async fn apply(&mut self, plan: &PathPlan) -> anyhow::Result<()> {
        let before = self.applied.take();
        if before.as_ref() == Some(plan) {
            self.applied = before;
            return Ok(());
        }
        // The rules come first: a new peer sends its handshake at once.
        let written = self.rules.reconcile(plan).await;
        self.overlay.set_tunnels(plan.tunnels.clone()).await;
        if before.is_none_or(|before| before.known_addresses != plan.known_addresses) {
            store_addresses(&self.data_dir, plan).await?;
        }
        written?;
        self.applied = Some(plan.clone());
        Ok(())
    }
}

async fn store_addresses(data_dir: &Path, plan: &PathPlan) -> anyhow::Result<()> {
    let data_dir = data_dir.to_owned();
    let known = plan.known_addresses.clone();
    tokio::task::spawn_blocking(move || addresses::write(&data_dir, &known)).await?
}
