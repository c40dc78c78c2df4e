//! Why the reply of a plugin is invalid.

use std::{fmt::Display, net::IpAddr};

use weft_core::model::{Prefix, TableName};

#[derive(Debug, thiserror::Error)]
pub(super) enum ReplyError {
    #[error("{field}: {cause}")]
    Field { field: String, cause: String },
    #[error("{0} {1}: at most {2} are allowed")]
    TooMany(usize, &'static str, usize),
    #[error("option {0:?} is Weft's own")]
    OwnOption(String),
    #[error("it returned {0} when asked for {1}")]
    OtherPool(Prefix, Prefix),
    #[error("{0} belongs to the other address family")]
    OtherFamily(String),
    #[error("gateway {0} is not in its pool {1}")]
    GatewayOutside(IpAddr, Prefix),
    #[error("it changed an assigned IP or MAC address")]
    ChangedAddress,
    #[error("{0} is not a valid route type")]
    RouteType(u8),
    #[error("table {0} has the key {1:?} twice")]
    RepeatedKey(TableName, String),
    #[error("it returned revision {0}, but the last event has revision {1}")]
    RevisionAhead(u64, u64),
    #[error("{0:?} is not an endpoint id")]
    EndpointId(String),
}

impl ReplyError {
    pub(super) fn field(field: String, cause: impl Display) -> Self {
        let cause = cause.to_string();
        Self::Field { field, cause }
    }
}
