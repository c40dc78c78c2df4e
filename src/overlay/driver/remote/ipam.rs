//! Remote IPAM drivers: plugins with libnetwork's IPAM protocol. Their responses contain errors in `Error`, not in
//! `Err`.
//!
//! **Invariant:** like [`Remote`](super::Remote), an instance is used until the plugin's process ends or restarts.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    net::IpAddr,
    sync::{Once, PoisonError},
};

use futures_util::future::BoxFuture;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_contract::{
    AddressRequest, IpamCapability, IpamDriver, IpamError, Pool, PoolRequest, Spaces,
};
use weft_core::model::{Name, Prefix};
use weft_plugin::{CallError, Client};

use super::{link::PluginSession, message::EmptyReply, reply_error::ReplyError};
use crate::former_names::former_names;

/// In the `Data` of a pool: its gateway. In the options of an address request: the address is for the gateway.
const GATEWAY: &str = "com.docker.network.gateway";
/// In the options of an address request: the purpose of the address.
const ADDRESS_TYPE: &str = "RequestAddressType";
/// In the options of an address request: the MAC address of the endpoint.
const MAC: &str = "com.docker.network.endpoint.macaddress";

/// An IPAM driver in another process.
pub struct RemoteIpam {
    link: PluginSession,
    capability: IpamCapability,
    spaces: Spaces,
    reserved: Mutex<BTreeSet<String>>,
    length_warning: Once,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct IpamCapabilitiesReply {
    #[serde(rename = "RequiresMACAddress")]
    requires_mac: bool,
    #[serde(rename = "RequiresRequestReplay")]
    requires_replay: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SpacesReply {
    local_default_address_space: String,
    global_default_address_space: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RequestPool<'a> {
    address_space: &'a str,
    pool: String,
    sub_pool: String,
    options: &'a BTreeMap<String, String>,
    v6: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PoolReply {
    #[serde(rename = "PoolID")]
    pool_id: String,
    pool: String,
    data: BTreeMap<String, String>,
}

#[derive(Serialize)]
struct PoolCall<'a> {
    #[serde(rename = "PoolID")]
    pool: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RequestAddress<'a> {
    #[serde(rename = "PoolID")]
    pool: &'a str,
    address: String,
    options: BTreeMap<&'static str, String>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ReleaseAddress<'a> {
    #[serde(rename = "PoolID")]
    pool: &'a str,
    address: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct AddressReply {
    address: String,
}

impl RemoteIpam {
    /// Requests the requirements and address spaces of a plugin.
    pub async fn connect(name: &Name, client: Client) -> Result<Self, IpamError> {
        let link = PluginSession::new(name, "IpamDriver", client).await;
        let response: IpamCapabilitiesReply = match link.ask("GetCapabilities", &()).await? {
            // The plugin has no requirements.
            Err(CallError::NotImplemented { .. }) => IpamCapabilitiesReply::default(),
            response => response.map_err(|error| link.failure(&error))?,
        };
        let spaces: SpacesReply = link.call("GetDefaultAddressSpaces", &()).await?;
        Ok(Self {
            link,
            capability: IpamCapability {
                requires_mac: response.requires_mac,
                requires_replay: response.requires_replay,
            },
            spaces: Spaces {
                local: spaces.local_default_address_space,
                global: spaces.global_default_address_space,
            },
            reserved: Mutex::default(),
            length_warning: Once::new(),
        })
    }

    fn protocol_error(&self, method: &str, wrong: impl Display) -> IpamError {
        self.link.protocol_error(method, wrong).into()
    }

    async fn request_pool_now(&self, request: &PoolRequest) -> Result<Pool, IpamError> {
        let text = |prefix: Option<Prefix>| prefix.map_or_else(String::new, |it| it.to_string());
        let asked = RequestPool {
            address_space: &request.space,
            pool: text(request.pool),
            sub_pool: text(request.range),
            options: &request.options,
            v6: request.v6,
        };
        let reply: PoolReply = self.link.call("RequestPool", &asked).await?;
        if reply.pool_id.is_empty() {
            return Err(self.protocol_error("RequestPool", "it returned no PoolID"));
        }
        match read_pool(&reply, request) {
            Ok(pool) => {
                self.reserved().insert(pool.id.clone());
                Ok(pool)
            }
            Err(wrong) => {
                self.release(
                    "ReleasePool",
                    &PoolCall {
                        pool: &reply.pool_id,
                    },
                )
                .await;
                Err(self.protocol_error("RequestPool", &wrong))
            }
        }
    }

    async fn request_address_now(
        &self,
        pool: &Pool,
        request: AddressRequest,
    ) -> Result<IpAddr, IpamError> {
        let mut options = BTreeMap::new();
        if request.is_gateway {
            options.insert(ADDRESS_TYPE, GATEWAY.to_owned());
        }
        if let Some(mac) = request.mac.filter(|_| self.capability.requires_mac) {
            options.insert(MAC, mac.to_string());
        }
        let asked = RequestAddress {
            pool: &pool.id,
            address: request
                .address
                .map_or_else(String::new, |address| address.to_string()),
            options,
        };
        let reply: AddressReply = self.link.call("RequestAddress", &asked).await?;
        if reply.address.is_empty() {
            return Err(IpamError::NoAddress {
                driver: self.link.name().to_owned(),
                pool: pool.id.clone(),
            });
        }
        let (wrong, address) = match reply.address.parse::<IpNet>() {
            Err(error) => {
                // Release the address as the plugin wrote it, without the prefix length. The plugin may understand it.
                let meant = reply.address.split('/').next().unwrap_or_default();
                (format!("{:?}: {error}", reply.address), meant.to_owned())
            }
            Ok(prefix) => match (request.address, prefix.addr()) {
                (Some(wanted), given) if wanted != given => {
                    let wrong = format!("it returned {given} when asked for {wanted}");
                    (wrong, given.to_string())
                }
                (_, given) if !pool.prefix.0.contains(&given) => {
                    let wrong = format!("{given} is not in its pool {}", pool.prefix);
                    (wrong, given.to_string())
                }
                (_, given) => {
                    self.warn_about_other_length(prefix, pool);
                    return Ok(given);
                }
            },
        };
        let pool = &pool.id;
        self.release("ReleaseAddress", &ReleaseAddress { pool, address })
            .await;
        Err(self.protocol_error("RequestAddress", &wrong))
    }

    /// Docker would use the plugin's prefix length. Plugins for earlier releases rely on that of the pool.
    fn warn_about_other_length(&self, address: IpNet, pool: &Pool) {
        if address.prefix_len() != pool.prefix.0.prefix_len() {
            self.length_warning.call_once(|| {
                tracing::warn!(driver = self.link.name(), %address, pool = %pool.prefix, "an IPAM plugin returned another prefix length than that of its pool; endpoints get that of the pool");
            });
        }
    }

    async fn release(&self, method: &str, what: &impl Serialize) {
        if let Err(error) = self.link.call::<EmptyReply>(method, what).await {
            tracing::warn!(driver = self.link.name(), %error, "cannot release an invalid pool or address of an IPAM driver");
        }
    }

    fn reserved(&self) -> MutexGuard<'_, BTreeSet<String>> {
        // Each change is a single insert or remove, so the set of a poisoned lock is valid.
        self.reserved.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Validates the pool in a response: its prefix, and its gateway, which must be in the prefix.
fn read_pool(reply: &PoolReply, request: &PoolRequest) -> Result<Pool, ReplyError> {
    let prefix: IpNet = reply
        .pool
        .parse()
        .map_err(|error| ReplyError::field(format!("pool {:?}", reply.pool), error))?;
    let prefix = Prefix(prefix.trunc());
    if let Some(wanted) = request.pool.filter(|wanted| wanted.0.trunc() != prefix.0) {
        return Err(ReplyError::OtherPool(prefix, wanted));
    }
    if prefix.0.addr().is_ipv6() != request.v6 {
        return Err(ReplyError::OtherFamily(prefix.to_string()));
    }
    let gateway = match reply.data.get(GATEWAY).filter(|text| !text.is_empty()) {
        Some(text) => {
            let gateway: Result<IpNet, _> = text.parse();
            let gateway =
                gateway.map_err(|error| ReplyError::field(format!("gateway {text:?}"), error))?;
            Some(gateway.addr())
        }
        None => None,
    };
    if let Some(outside) = gateway.filter(|gateway| !prefix.0.contains(gateway)) {
        return Err(ReplyError::GatewayOutside(outside, prefix));
    }
    Ok(Pool {
        id: reply.pool_id.clone(),
        prefix,
        gateway,
    })
}

impl IpamDriver for RemoteIpam {
    former_names!(life);

    fn capability(&self) -> IpamCapability {
        self.capability
    }

    fn address(&self) -> Option<String> {
        Some(self.link.address())
    }

    fn spaces(&self) -> Spaces {
        self.spaces.clone()
    }

    fn request_pool<'a>(
        &'a self,
        request: &'a PoolRequest,
    ) -> BoxFuture<'a, Result<Pool, IpamError>> {
        Box::pin(self.request_pool_now(request))
    }

    fn release_pool<'a>(&'a self, pool: &'a str) -> BoxFuture<'a, Result<(), IpamError>> {
        Box::pin(async move {
            let _: EmptyReply = self.link.call("ReleasePool", &PoolCall { pool }).await?;
            self.reserved().remove(pool);
            Ok(())
        })
    }

    fn request_address<'a>(
        &'a self,
        pool: &'a Pool,
        request: AddressRequest,
    ) -> BoxFuture<'a, Result<IpAddr, IpamError>> {
        Box::pin(self.request_address_now(pool, request))
    }

    fn release_address<'a>(
        &'a self,
        pool: &'a str,
        address: IpAddr,
    ) -> BoxFuture<'a, Result<(), IpamError>> {
        Box::pin(async move {
            let address = address.to_string();
            let released = ReleaseAddress { pool, address };
            let _: EmptyReply = self.link.call("ReleaseAddress", &released).await?;
            Ok(())
        })
    }

    fn holds(&self, pool: &str) -> bool {
        self.reserved().contains(pool)
    }

    fn session(&self) -> CancellationToken {
        self.link.session()
    }

    fn check_health(&self) -> BoxFuture<'_, Option<String>> {
        Box::pin(self.link.check_health())
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            // The next call of the plugin reports the error.
            let _ = self.link.check_session().await;
        })
    }
}
