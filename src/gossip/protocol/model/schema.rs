//! The types that are written as strings in JSON: their conversion and their schemas.

#[cfg(feature = "schema")]
use super::{
    ClusterId, DnsName, EndpointId, LabelChange, Mac, Name, NodeId, Port, PortMapping, Prefix,
    TableName,
};

#[cfg(feature = "schema")]
const NAME: &str = "^[A-Za-z0-9][A-Za-z0-9_.-]{0,62}$";

/// Implements serde's traits with `Display` and `FromStr`.
#[doc(hidden)]
#[macro_export]
macro_rules! as_text {
    ($($name:ident),*) => {$(
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
            }
        }
    )*};
}

/// Describes types as strings with a pattern.
#[doc(hidden)]
#[macro_export]
macro_rules! strings {
    ($($name:ident: $description:literal, $pattern:expr;)*) => {$(
        impl schemars::JsonSchema for $name {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!({ "type": "string", "description": $description, "pattern": $pattern })
            }
        }
    )*};
}

#[cfg(feature = "schema")]
strings! {
    NodeId: "The id of a node.", "^[0-9a-fA-F]{16}$";
    ClusterId: "The id of a cluster.", "^[0-9a-fA-F]{32}$";
    EndpointId: "The id of an endpoint.", "^[0-9a-fA-F]{32}$";
    Name: "The name of a node, a network, an endpoint or a driver.", NAME;
    TableName: "The name of a table.", NAME;
    DnsName: "A DNS name of at most 253 characters.", r"^[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*$";
    Mac: "A MAC address.", "^[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}$";
    Prefix: "An IPv4 or IPv6 address with a prefix length.", "^[0-9a-fA-F.:]+/[0-9]{1,3}$";
    Port: "A port and its protocol, TCP by default.", "^([0-9]{1,5}(/(tcp|udp))?|(tcp|udp)/[0-9]{1,5})$";
    PortMapping: "`PORT[:TARGET][/PROTOCOL]`: the port for clients, and that of the backends.", "^[0-9]{1,5}(:[0-9]{1,5})?(/(tcp|udp))?$";
    LabelChange: "`KEY=VALUE` sets a label, `KEY-` removes it.", "^[A-Za-z0-9_./-]{1,63}(-|=[A-Za-z0-9_./:+@-]{0,63})$";
}
