//! Real nodes: processes on this machine ([`Cluster`]), containers ([`Compose`]), and hosts with Docker engines
//! ([`Engines`]).
//!
//! **Invariants:** everything that a test starts is stopped at its end, even if it fails, and no other process is
//! affected. Tests wait for conditions, not for fixed times; only a failure reaches the time limit. There are no fixed
//! ports: the nodes of each cluster have their own loopback addresses or network namespaces ([`Underlay`]).

mod browser;
mod build;
mod capture;
mod checked_watch;
mod command;
mod compose;
mod datagrams;
mod engines;

mod fake_clock;
mod guest;
mod host_mounts;
mod host_processes;
mod image;
mod interfaces;
mod load;
mod memory;
mod node;
mod outage;
mod packet_rule;
mod paths;
mod plugin;
mod processes;
mod refusing;
mod release;
mod sandbox;
mod scripted_plugin;
mod sites;
mod strace;
mod systemd_host;
mod underlay;
mod until;

pub use browser::{Browser, serve_page};
pub use build::build_daemon;
pub use capture::Capture;
pub use checked_watch::CheckedWatch;
pub use command::{CommandOutput, interrupted, run};
pub use compose::{Compose, Service, TableWatch};
pub use datagrams::{Inbox, Origin, VxlanPacket, ipv4_packet};
pub use engines::{EngineHost, Engines, PublicDns};

pub use fake_clock::FakeClock;
pub use guest::repeat_in_guest;
pub use image::IMAGE;
pub use interfaces::{ListedAddress, connect_in, reaches_bound_server};
pub use load::{Answers, Load, LoadEndpoint, LoadReport, resolve};
pub use memory::ProcessMemory;
pub use node::{Node, OnDisk};
pub use outage::Outage;
pub use packet_rule::PacketRule;
pub use plugin::{Plugin, python};
pub use processes::{Cluster, Profile};
pub use refusing::RejectingPlugin;
pub use release::Release;
pub use sandbox::Sandbox;
pub use scripted_plugin::ScriptedPlugin;
pub use sites::{NatRouter, Site, SiteNetwork};
pub use strace::{Strace, SystemCalls};
pub use systemd_host::SystemdHost;
pub use underlay::{Namespace, Underlay, inside, open_in, udp_in};
pub use until::{DEADLINE, Observation, until, until_within};

/// The secret of the clusters that have one.
pub const SECRET: &str = "fbff3e1c9a47d2e05b86c3f1709ad4e82c6b15a3de08f47b9261c5ea3d70b8f4";
