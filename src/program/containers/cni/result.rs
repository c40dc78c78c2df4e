//! Result of the command ADD, in the version of the specification that the configuration names.

use std::net::IpAddr;

use serde_json::{Map, Value, json};
use weft_api::http::types::Endpoint;
use weft_core::model::Family;

use super::{configuration::CniConfig, uplink};

/// Versions whose results name the address family of each address.
const WITH_FAMILY: &[&str] = &["0.3.0", "0.3.1", "0.4.0"];

/// The sandbox of an attachment.
pub(super) struct SandboxInterface<'a> {
    pub(super) netns: &'a str,
    pub(super) interface: &'a str,
}

/// Returns the result in JSON, appended to that of earlier plugins in the chain.
pub(super) fn result(
    configuration: &CniConfig,
    place: &SandboxInterface<'_>,
    endpoint: &Endpoint,
) -> Value {
    let version = configuration.version.as_deref().unwrap_or_default();
    let previous = configuration.previous.clone();
    let mut result = previous.unwrap_or_else(|| json!({ "dns": {} }));
    let interfaces = list(&mut result, "interfaces");
    let number = interfaces.len();
    interfaces.push(json!({
        "name": place.interface,
        "mac": endpoint.mac,
        "sandbox": place.netns,
    }));
    let sandbox = endpoint.sandbox.as_ref();
    let gateways = sandbox.map_or(&[][..], |sandbox| &sandbox.gateways);
    for address in endpoint.address.into_iter().chain(endpoint.second_address) {
        let family = Family::of(address.0.addr());
        let mut gateways = gateways.iter();
        let mut ip = json!({ "address": address, "interface": number });
        if let Some(gateway) = gateways.find(|gateway| Family::of(**gateway) == family) {
            ip["gateway"] = json!(gateway);
        }
        if WITH_FAMILY.contains(&version) {
            ip["version"] = json!(match family {
                Family::V4 => "4",
                Family::V6 => "6",
            });
        }
        list(&mut result, "ips").push(ip);
    }
    for gateway in gateways {
        let route = json!({ "dst": default_route(*gateway), "gw": gateway });
        list(&mut result, "routes").push(route);
    }
    for route in sandbox.iter().flat_map(|sandbox| &sandbox.routes) {
        let route = json!({ "dst": route.destination, "gw": route.via });
        list(&mut result, "routes").push(route);
    }
    if let Some(resolver) = configuration.resolver() {
        result["dns"] = json!(resolver);
    }
    result["cniVersion"] = json!(version);
    result
}

/// Adds the result of another chain of plugins.
pub(super) fn append(result: &mut Value, other: &Value) {
    let offset = list(result, "interfaces").len();
    for name in ["interfaces", "ips", "routes"] {
        let added = other[name].as_array().into_iter().flatten();
        for item in added {
            let mut item = item.clone();
            if let Some(interface) = item["interface"].as_u64() {
                item["interface"] = json!(interface + offset as u64);
            }
            list(result, name).push(item);
        }
    }
}

/// Returns the part of a result that the plugins of the uplink have returned, the inverse of [`append`]. `null` if there is none.
pub(super) fn uplink_part(result: &Value) -> Value {
    let items = |name: &str| result[name].as_array().into_iter().flatten();
    let position = |name: &str| {
        items("interfaces")
            .position(|interface| interface["name"] == name && interface["sandbox"].is_string())
    };
    let Some((first, last)) = position(uplink::FIRST)
        .map(|own| own + 1)
        .zip(position(uplink::INTERFACE))
    else {
        return Value::Null;
    };
    let interfaces: Vec<&Value> = items("interfaces").take(last + 1).skip(first).collect();
    let mut ips: Vec<Value> = items("ips")
        .filter(|ip| ip["interface"] == last)
        .cloned()
        .collect();
    for ip in &mut ips {
        ip["interface"] = json!(last.saturating_sub(first));
    }
    let is_its = |route: &&Value| {
        ips.iter()
            .any(|ip| route["gw"].is_string() && ip["gateway"] == route["gw"])
    };
    let routes: Vec<&Value> = items("routes").filter(is_its).collect();
    json!({ "cniVersion": result["cniVersion"], "interfaces": interfaces, "ips": ips, "routes": routes })
}

/// Adds a name server unless the result has a resolver configuration.
pub(super) fn add_resolver(result: &mut Value, resolver: Option<IpAddr>) {
    let dns = result["dns"].as_object();
    if let Some(resolver) = resolver
        && dns.is_none_or(Map::is_empty)
    {
        result["dns"] = json!({ "nameservers": [resolver] });
    }
}

/// Returns the prefix of length 0 of the address family.
fn default_route(of: IpAddr) -> &'static str {
    match of {
        IpAddr::V4(_) => "0.0.0.0/0",
        IpAddr::V6(_) => "::/0",
    }
}

fn list<'a>(result: &'a mut Value, name: &str) -> &'a mut Vec<Value> {
    if !result[name].is_array() {
        result[name] = json!([]);
    }
    result[name].as_array_mut().expect("an array")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint() -> Endpoint {
        serde_json::from_value(json!({
            "id": "0123456789abcdef0123456789abcdef", "name": "n", "network": 1, "node": "0123456789abcdef",
            "address": "10.0.0.2/24", "second_address": "fd00::2/64", "mac": "02:00:00:00:00:01", "state": "joined",
            "sandbox": {"interface": null, "gateways": ["10.0.0.1", "fd00::1"], "routes": []},
        }))
        .unwrap()
    }

    fn result_of(configuration: Value) -> Value {
        let place = SandboxInterface {
            netns: "/run/netns/c1",
            interface: "eth0",
        };
        let configuration = serde_json::from_value(configuration).unwrap();
        result(&configuration, &place, &endpoint())
    }

    #[test]
    fn result_is_appended_to_that_of_an_earlier_plugin() {
        let result = result_of(json!({
            "cniVersion": "1.1.0",
            "name": "app",
            "prevResult": {"interfaces": [{"name": "lo"}], "ips": []},
        }));

        assert_eq!(result["interfaces"].as_array().unwrap().len(), 2);
        assert_eq!(result["ips"][0]["interface"], 1);
        assert_eq!(result["ips"][0]["gateway"], "10.0.0.1");
        assert_eq!(result["ips"][1]["address"], "fd00::2/64");
        assert_eq!(result["ips"][1]["gateway"], "fd00::1");
        let default = json!([
            {"dst": "0.0.0.0/0", "gw": "10.0.0.1"},
            {"dst": "::/0", "gw": "fd00::1"},
        ]);
        assert_eq!(result["routes"], default);
        assert_eq!(result["cniVersion"], "1.1.0");
    }

    #[test]
    fn result_has_the_format_of_the_requested_version() {
        let old = result_of(json!({"cniVersion": "0.4.0", "name": "app"}));
        let new = result_of(json!({"cniVersion": "1.0.0", "name": "app"}));

        assert_eq!(old["cniVersion"], "0.4.0");
        assert_eq!(old["ips"][0]["version"], "4");
        assert_eq!(old["ips"][1]["version"], "6");
        assert_eq!(new["ips"][0].get("version"), None);
    }

    #[test]
    fn addresses_of_an_appended_result_keep_their_interface() {
        let mut result = result_of(json!({"cniVersion": "1.0.0", "name": "app"}));
        let other = json!({
            "interfaces": [{"name": "br"}, {"name": "uplink0"}],
            "ips": [{"address": "172.30.0.2/20", "interface": 1}],
            "routes": [{"dst": "0.0.0.0/0"}],
        });

        append(&mut result, &other);

        assert_eq!(result["interfaces"][2]["name"], "uplink0");
        assert_eq!(result["ips"][2]["interface"], 2);
        assert_eq!(result["interfaces"][0].get("interface"), None);
    }

    #[test]
    fn configured_resolver_is_in_the_result() {
        let dns = json!({"nameservers": ["10.1.0.1"], "search": ["app"]});

        let mut with = result_of(json!({"cniVersion": "1.0.0", "name": "app", "dns": dns}));
        let mut without = result_of(json!({"cniVersion": "1.0.0", "name": "app"}));

        assert_eq!(with["dns"], dns);
        assert_eq!(without["dns"], json!({}));
        let own = "10.1.0.2".parse().ok();
        add_resolver(&mut with, own);
        add_resolver(&mut without, own);
        assert_eq!(with["dns"], dns);
        assert_eq!(without["dns"], json!({"nameservers": ["10.1.0.2"]}));
    }
}
