//! Typed nftables rules, written through netlink.
//!
//! Each feature has a [`Table`] of its own. A [`Transaction`] changes only that table, and takes effect completely or not at
//! all. A [`Rule`] compares [`Operand`]s with values, or looks them up in a [`Set`] or [`Map`]; the compiler checks that their
//! types agree.
//!
//! ```no_run
//! use std::net::Ipv4Addr;
//! use weft_dataplane::nft::{Chain, Hook, Map, Rule, Table, TableFamily, operand};
//!
//! # async fn example() -> std::io::Result<()> {
//! let table = Table::new(TableFamily::Ip, "weft-example");
//! let backends = Map::<Ipv4Addr, Ipv4Addr>::new("backends");
//! let chain = Chain::nat("prerouting", Hook::Prerouting, -110);
//!
//! let mut transaction = table.transaction();
//! transaction.reset_table().add_set(&backends).add_chain(&chain);
//! // dnat to ip daddr map @backends
//! transaction.add_rule(&chain, Rule::new().dnat(operand::destination().map(&backends)));
//! transaction.add_entries(&backends, [([10, 0, 0, 100].into(), [10, 0, 0, 2].into())]);
//! transaction.commit().await
//! # }
//! ```

pub(super) mod conntrack;
mod edit;
mod expression;
mod inline_map;
mod netlink;
pub mod operand;
pub(super) mod queue;
mod random_ports;
mod rule;
mod table;
pub(super) mod trace;
mod transaction;
mod value;
pub(super) mod vtep_allowlist;
pub(super) mod vtep_rules;

pub(super) use edit::Edit;
pub use operand::Operand;
pub use rule::Rule;
pub(super) use rule::tcp_flag;
pub use table::{Table, TableFamily};
pub use transaction::{Chain, Hook, Transaction};
pub use value::{Address, InterfaceName, Map, Protocol, Set, Value};
pub(super) use value::{port_key, typed};
