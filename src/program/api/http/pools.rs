//! `/v1/ipam/pools`: the default address pools.

use std::str::FromStr;

use axum::{Json, extract::State, response::NoContent};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_cluster::Failure;
use weft_controller::Controller;
use weft_core::{
    ipam::{AddressSpaceName, DefaultPools, SubnetPool},
    model::Prefix,
};

use super::{extract::Body, route_table::Routes};

pub use weft_controller::PoolInUse;

/// A default pool. On the command line `base=10.10.0.0/16,size=24`, optionally with `space=local`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DefaultPool {
    /// Prefix that is divided into subnets.
    pub base: Prefix,
    /// Prefix length of the subnets.
    pub size: u8,
    /// Address space: `global`, or `local` for networks whose driver carries no data between nodes.
    #[serde(default)]
    pub space: AddressSpaceName,
}

/// `PUT /v1/ipam/pools`: replaces all configured default pools. An address space and family without a pool uses the built-in ones.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetPools {
    /// The pools, in the order in which they are used.
    pub pools: Vec<DefaultPool>,
}

impl FromStr for DefaultPool {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (mut base, mut size, mut space) = (None, None, AddressSpaceName::default());
        for part in text.split(',') {
            let Some((field, value)) = part.split_once('=') else {
                return Err(format!(
                    "{part:?} has no `=`; example of a pool: base=10.10.0.0/16,size=24"
                ));
            };
            match field {
                "base" => {
                    base = Some(Prefix(
                        value.parse().map_err(|_bad| invalid_field(field, value))?,
                    ));
                }
                "size" => size = Some(value.parse().map_err(|_bad| invalid_field(field, value))?),
                "space" => {
                    space = AddressSpaceName::from_str(value).map_err(|error| error.to_string())?;
                }
                other => {
                    return Err(format!(
                        "unknown field {other:?}: expected base, size or space"
                    ));
                }
            }
        }
        let missing =
            |field| format!("{field} is missing; example of a pool: base=10.10.0.0/16,size=24");
        Ok(Self {
            base: base.ok_or_else(|| missing("base"))?,
            size: size.ok_or_else(|| missing("size"))?,
            space,
        })
    }
}

fn invalid_field(field: &str, value: &str) -> String {
    match field {
        "base" => format!("invalid base={value}: expected a prefix, for example 10.10.0.0/16"),
        _ => {
            format!(
                "invalid {field}={value}: expected the prefix length of the subnets, for example 24"
            )
        }
    }
}

/// Converts the pools to the replicated type.
pub fn to_default_pools(pools: &[DefaultPool]) -> DefaultPools {
    let mut agreed = DefaultPools::default();
    for pool in pools {
        let (base, length) = (pool.base, pool.size);
        agreed.add(pool.space, SubnetPool { base, length });
    }
    agreed
}

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/ipam/pools", pools, "List default pools")
        .put("/ipam/pools", set, "Set default pools")
}

async fn pools(State(controller): State<Controller>) -> Result<Json<Vec<PoolInUse>>, Failure> {
    Ok(Json(controller.networks.default_pools().await?))
}

async fn set(
    State(controller): State<Controller>,
    Body(requested): Body<SetPools>,
) -> Result<NoContent, Failure> {
    controller
        .networks
        .set_default_pools(to_default_pools(&requested.pools))
        .await?;
    Ok(NoContent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_is_parsed_and_error_names_the_invalid_field() {
        let pool = |text: &str| text.parse::<DefaultPool>();
        let wanted = DefaultPool {
            base: Prefix("10.10.0.0/16".parse().unwrap()),
            size: 24,
            space: AddressSpaceName::Local,
        };

        assert_eq!(pool("base=10.10.0.0/16,size=24,space=local"), Ok(wanted));
        let global = pool("size=64,base=fd00:1::/48").unwrap();
        assert_eq!((global.space, global.size), (AddressSpaceName::Global, 64));
        for (text, why) in [
            ("10.10.0.0/16", "has no `=`"),
            ("base=10.10.0.0/16", "size is missing"),
            ("size=24", "base is missing"),
            (
                "base=10.10.0.0,size=24",
                "invalid base=10.10.0.0: expected a prefix",
            ),
            (
                "base=10.10.0.0/16,size=x",
                "invalid size=x: expected the prefix length",
            ),
            (
                "base=10.10.0.0/16,size=24,of=1",
                "expected base, size or space",
            ),
            (
                "base=10.10.0.0/16,size=24,space=x",
                "use `local` or `global`",
            ),
        ] {
            let refused = pool(text).unwrap_err();
            assert!(refused.contains(why), "{text}: {refused}");
        }
    }
}
