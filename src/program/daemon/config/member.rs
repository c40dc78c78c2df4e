//! The part of the configuration that a member without containers has too.

use std::sync::Arc;

use weft_agent::address::{AddressSettings, OwnAddress};
use weft_cluster::Lifetimes;
use weft_core::{front_end::FrontEnd, netdb::GossipSettings};
use weft_lifecycle::MemberSettings;

use super::{Advertise, Config, DataplaneMode, Seed};
use crate::DaemonHost;

impl Config {
    #[doc(hidden)]
    pub fn member_settings(&self) -> MemberSettings {
        let fixed = self
            .advertise
            .map(|Advertise { ip, port }| OwnAddress::Fixed { ip, port });
        let defaults = Lifetimes::default();
        MemberSettings {
            name: self.name.clone(),
            is_name_chosen: self.is_name_chosen,
            labels: self.labels.clone(),
            listen: self.listen,
            address: AddressSettings {
                advertise: fixed.or_else(|| self.advertise_name.clone().map(OwnAddress::Name)),
                seeds: self.join.iter().map(Seed::host_port).collect(),
                host: Arc::new(DaemonHost(FrontEnd::PROGRAM)),
            },
            data_dir: self.data_dir.clone(),
            replace: self.replace,
            token: self.token.as_ref().map(|token| token.0.clone()),
            token_file: self.token_file.clone(),
            profile: self.profile,
            membership: self.membership.clone(),
            gossip: GossipSettings::default(),
            lifetimes: Lifetimes {
                certificate: self
                    .certificate_life
                    .map_or(defaults.certificate, |life| life.0),
                datagram_key: self
                    .key_rotation
                    .map_or(defaults.datagram_key, |rotation| rotation.0),
            },
            wire_version: self.wire_version,
            may_tunnel: self.dataplane != Some(DataplaneMode::None),
        }
    }
}
