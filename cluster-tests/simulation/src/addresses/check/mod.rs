//! The properties of address allocation, one file for each.

mod apart;
mod cool_down;
mod holders;
mod leases;
mod removal_received;
mod vnis;

use super::Violation;
pub use apart::NetworksApart;
pub use cool_down::CoolDown;
pub use holders::Holders;
pub use leases::leases;
pub use removal_received::removal_received;
pub use vnis::vnis;

/// State that the checks keep during a run.
#[derive(Default, Debug)]
pub struct Checks {
    /// The node that uses each address.
    pub holders: Holders,
    /// The last release time of each address.
    pub cool_down: CoolDown,
    /// The networks that have existed.
    pub apart: NetworksApart,
}
