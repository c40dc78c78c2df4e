//! The settings of a member. The daemon takes them from its configuration, and the library from its builder.

use std::{
    net::{Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

use weft_agent::{
    address::{AddressSettings, PORT},
    host::Host,
};
use weft_cluster::Lifetimes;
use weft_state::{
    front_end::FrontEnd,
    membership::{MembershipConfig, Profile},
    model::{Labels, Name},
    netdb::GossipSettings,
    wire::versions::NEWEST,
};

#[doc(hidden)]
#[derive(Clone)]
pub struct MemberSettings {
    pub name: Name,
    /// Whether the user has set the name.
    pub is_name_chosen: bool,
    pub labels: Labels,
    pub listen: SocketAddr,
    /// The advertised address and the seeds.
    pub address: AddressSettings,
    pub data_dir: PathBuf,
    /// Whether this node replaces the node with the same name, if that is down.
    pub replace: bool,
    pub token: Option<String>,
    pub token_file: Option<PathBuf>,
    pub profile: Profile,
    pub membership: MembershipConfig,
    pub gossip: GossipSettings,
    pub lifetimes: Lifetimes,
    /// The newest version of the wire protocol that this node uses.
    pub wire_version: u8,
    /// Whether it may have a data plane, which tunnels through NAT need.
    pub may_tunnel: bool,
}

impl MemberSettings {
    /// Returns the defaults.
    pub fn new(name: Name, profile: Profile, host: Arc<dyn Host>) -> Self {
        Self {
            name,
            is_name_chosen: false,
            labels: Labels::default(),
            listen: (Ipv6Addr::UNSPECIFIED, PORT).into(),
            address: AddressSettings {
                advertise: None,
                seeds: Vec::new(),
                host,
            },
            data_dir: PathBuf::new(),
            replace: false,
            token: None,
            token_file: None,
            profile,
            membership: MembershipConfig::of(profile),
            gossip: GossipSettings::default(),
            lifetimes: Lifetimes::default(),
            wire_version: NEWEST,
            may_tunnel: false,
        }
    }

    /// Returns how remedies name these settings.
    pub fn front_end(&self) -> &'static FrontEnd {
        self.address.host.front_end()
    }
}
