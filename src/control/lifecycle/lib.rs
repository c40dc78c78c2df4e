//! Start and stop of a member of a cluster. The library and the daemon take the same steps, and the daemon adds its own between them.
//!
//! ```text
//! identity ─► event loop (UDP) ─► Raft ─► drivers ─► operations ─► streams (TCP) ─► background tasks
//!   member          start              the caller's                 start             running
//! ```
//!
//! Apart from [`DaemonError`] and [`read_text`], its items serve the other packages, and may change in any release.

#[doc(hidden)]
pub mod addresses;
mod boot_check;
#[cfg(any(debug_assertions, feature = "mutations"))]
#[doc(hidden)]
pub mod defects;
#[doc(hidden)]
pub mod disk_space;
mod duplicate_id;
#[doc(hidden)]
pub mod embedded;
mod error;
mod files;
mod first_contact;
#[doc(hidden)]
pub mod founding;
mod known_members;
#[doc(hidden)]
pub mod last_error;
#[doc(hidden)]
pub mod member;
mod progress;
mod recent_boot;
#[doc(hidden)]
pub mod recovery;
mod rejoin;
mod running;
mod secret_member;
mod settings;
mod start;
mod tasks;

pub use self::{error::DaemonError, files::read_text};
#[doc(hidden)]
pub use self::{
    error::resource_error,
    files::{FILE_MAX, write_secret},
    progress::StartProgress,
    running::{ExitReason, RunningMember, StopSteps},
    settings::MemberSettings,
    start::{MemberStart, StartingMember, start_threads},
    tasks::MemberTasks,
};
