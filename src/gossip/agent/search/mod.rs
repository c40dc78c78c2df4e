//! The search for members: at the seeds, and at the addresses that this node remembers.

mod findings;
mod known_members;
mod lookup;
mod members;
mod round;
mod seeds;

pub use self::{
    known_members::{KnownMembers, remember, set_address},
    lookup::{lookup_seed, resolve, resolve_for_start},
    members::{MemberSearch, ask},
    seeds::SeedSearch,
};
