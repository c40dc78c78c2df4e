//! Virtual hosts that act as routers: a NAT in front of one host, and the gateway of the bridge. The daemon does not use this module.

use std::{net::Ipv4Addr, path::PathBuf};

use ipnet::Ipv4Net;
use rtnetlink::{RouteMessageBuilder, packet_route::RouteNetlinkMessage};

use super::virtual_hosts::{BRIDGE, INTERFACE, find, set_up};
use crate::{
    DataplaneError,
    core::model::Prefix,
    linux::{
        VirtualHost,
        kernel::{
            netlink::{NetlinkChange, refused},
            sysctls,
        },
        nft::{Chain, Hook, InterfaceName, Protocol, Rule, Table, TableFamily, operand},
    },
};

/// The interface of a router to its private network.
const PRIVATE_INTERFACE: &str = "lan0";
const TABLE: &str = "weft-router";
const TRANSLATION_CHAIN: &str = "postrouting";

#[doc(hidden)]
impl VirtualHost {
    /// Gives all hosts of [`Self::create_connected`] a route to `routed` through a gateway that drops each packet. As on the Internet, a
    /// packet to the private address of another site then gets no answer and no error.
    pub async fn add_gateway(
        hosts: &[Self],
        gateway: Ipv4Net,
        routed: Ipv4Net,
    ) -> Result<(), DataplaneError> {
        let Some(first) = hosts.first() else {
            return Ok(());
        };
        let switch = first.switch()?;
        switch.set_forwarding(false).await?;
        let netlink = switch.netlink().await?;
        set_up(&netlink, BRIDGE, Some(Prefix(gateway.into()))).await?;
        for host in hosts {
            host.add_route(routed, gateway.addr()).await?;
        }
        Ok(())
    }

    /// Makes this host of [`Self::create_connected`] a router with NAT, and creates a host behind it. `gateway` and `address` are the
    /// private addresses of the two, and the host gets a route to `routed`. The NAT keeps the port of a flow if it is free, unless it has
    /// random ports.
    pub async fn create_behind_nat(
        &self,
        path: PathBuf,
        gateway: Ipv4Net,
        address: Ipv4Net,
        routed: Ipv4Net,
        has_random_ports: bool,
    ) -> Result<Self, DataplaneError> {
        let host = Self::create(path).await?;
        let router = self.netlink().await?;
        host.connect(&router, None, PRIVATE_INTERFACE).await?;
        set_up(&router, PRIVATE_INTERFACE, Some(Prefix(gateway.into()))).await?;
        let private = host.netlink().await?;
        set_up(&private, INTERFACE, Some(Prefix(address.into()))).await?;
        host.add_route(routed, gateway.addr()).await?;
        self.set_forwarding(true).await?;
        self.translate(has_random_ports).await?;
        Ok(host)
    }

    /// Returns an error if the kernel refuses rules that change headers in this namespace. A relay needs them.
    pub async fn check_header_changes(&self) -> Result<(), DataplaneError> {
        let table = self.router_table()?;
        let chain = Chain::filter("check", Hook::Output, 0);
        let rule = Rule::new()
            .if_equal(operand::protocol(), Protocol::UDP)
            .set_source_port(Protocol::UDP, 1);
        let mut transaction = table.transaction();
        transaction.reset_table().add_chain(&chain);
        transaction.add_rule(&chain, rule);
        let checked = transaction.check().await;
        checked.map_err(refused("change the headers of packets"))
    }

    async fn translate(&self, has_random_ports: bool) -> Result<(), DataplaneError> {
        let what = "translate addresses with the module nft_masq";
        let table = self.router_table()?;
        let input = Chain::filter("input", Hook::Input, 0);
        let translation = Chain::nat(TRANSLATION_CHAIN, Hook::Postrouting, 100);
        let mut transaction = table.transaction();
        transaction.reset_table().add_chain(&input);
        transaction.add_chain(&translation);
        // The firewall of a home router. Without it, an unsolicited packet would occupy the port that the host is about to use.
        let is_public = operand::input_interface();
        let unsolicited = Rule::new().if_equal(is_public, InterfaceName::new(INTERFACE));
        transaction.add_rule(&input, unsolicited.drop());
        if !has_random_ports {
            transaction.add_rule(&translation, Rule::new().masquerade());
        }
        transaction.commit().await.map_err(refused(what))?;
        if has_random_ports {
            let added = table.masquerade_randomly(TRANSLATION_CHAIN).await;
            added.map_err(refused(what))?;
        }
        Ok(())
    }

    fn router_table(&self) -> Result<Table, DataplaneError> {
        let namespace = self.namespace();
        let namespace = namespace.map_err(refused("open a network namespace"))?;
        Ok(Table::in_namespace(namespace, TableFamily::Ip, TABLE))
    }

    /// A new namespace inherits this setting from the machine.
    async fn set_forwarding(&self, forwards: bool) -> Result<(), DataplaneError> {
        let value = if forwards { "1" } else { "0" };
        let set = self.run(move || sysctls::set("ipv4/ip_forward", value));
        set.await.map_err(refused("set the forwarding of a router"))
    }

    async fn add_route(&self, routed: Ipv4Net, gateway: Ipv4Addr) -> Result<(), DataplaneError> {
        let netlink = self.netlink().await?;
        let route = RouteMessageBuilder::<Ipv4Addr>::new()
            .output_interface(find(&netlink, INTERFACE).await?)
            .destination_prefix(routed.network(), routed.prefix_len())
            .gateway(gateway)
            .build();
        let change = NetlinkChange::create(RouteNetlinkMessage::NewRoute(route));
        let added = netlink.execute(change).await;
        added.map_err(refused("add a route"))
    }
}
