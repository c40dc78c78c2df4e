//! Masquerading with random ports, for the routers of a cluster on one machine. The daemon does not use this module.

use std::io;

use nix::libc;

use super::{
    Table,
    expression::Expression,
    netlink::{self, Attributes},
};

const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_EXPRESSIONS: u16 = 4;

impl Table {
    /// Adds the rule `masquerade fully-random` at the start of an existing chain.
    pub(in crate::linux) async fn masquerade_randomly(&self, chain: &str) -> io::Result<()> {
        let expressions = Attributes::list([Expression::MasqueradeRandomly.encode()].into_iter());
        let rule = (self.attributes())
            .text(NFTA_RULE_CHAIN, chain)
            .nested(NFTA_RULE_EXPRESSIONS, &expressions);
        let flags = libc::NLM_F_CREATE | libc::NLM_F_ACK;
        let batch = [
            netlink::batch_marker(libc::NFNL_MSG_BATCH_BEGIN),
            netlink::request(libc::NFT_MSG_NEWRULE, flags, self.family, &rule),
            netlink::batch_marker(libc::NFNL_MSG_BATCH_END),
        ];
        self.exchange(&batch.concat()).await.map(drop)
    }
}
