//! Types that all modules share: ids, time, addresses, names, and the records in tables.
//!
//! Input is parsed into these types where it enters the program; their values are always valid.

mod internal;

pub use internal::{INTERNAL_OPTION, is_internal};
pub use weft_protocol::model::*;

pub use crate::tables::former_names::{
    CAPABILITIES_TABLE, DNS_NAMES_TABLE, LABELS_TABLE, NAMES_TABLE,
};
