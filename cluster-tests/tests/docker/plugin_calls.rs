//! A plugin gets the same calls from Weft as from Docker: the same methods in the same order, with the same fields and types, and
//! with the same subnets.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    process::Stdio,
};

use anyhow::Context;
use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use super::{WEFT, until_driver};

const PLUGIN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/plugins/recording.py");
/// The options of each network. Both programs understand them.
const NETWORKS: [&str; 4] = [
    "--subnet 10.88.0.0/24",
    "--subnet 10.88.0.0/24 --internal",
    "--subnet 10.88.0.0/24 --ipv6 --subnet fd00:88::/64 --aux-address router=10.88.0.9 --aux-address router6=fd00:88::9",
    "--subnet 10.88.0.0/24 --ip-range 10.88.0.0/25 --ipam-driver recording --ipam-opt zone=a --aux-address nas=10.88.0.9",
];
/// Calls that change no state, and so may come at any time. Only Docker makes the first: it shows the response in `docker inspect`.
const QUERIES: [&str; 5] = [
    "NetworkDriver.EndpointOperInfo",
    "Plugin.Activate",
    "NetworkDriver.GetCapabilities",
    "IpamDriver.GetCapabilities",
    "IpamDriver.GetDefaultAddressSpaces",
];
/// What Weft sends in addition: the options and the call of Docker 28, and an empty map that plugins for earlier releases may read.
const ADDITIONS: [&str; 3] = [
    "com.docker.network.enable_ipv4",
    "GwAllocCheck",
    "Data[].AuxAddresses",
];
/// Options for Docker's own drivers, which some versions also send to plugins.
const PRIVATE: &str = "com.docker.network.driver.private.";

/// The calls for one network.
#[derive(Debug, Default)]
struct RecordedCalls {
    /// The methods of each protocol, in order.
    methods: BTreeMap<String, Vec<String>>,
    /// Each field of each method, with its type.
    fields: BTreeSet<String>,
    /// The fields of the subnets in CreateNetwork, with their values.
    subnets: BTreeSet<String>,
    sandbox: String,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and python3"]
async fn plugin_gets_the_same_calls_from_weft_as_from_docker() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    engines.start_weft().await?;
    let host = &engines.hosts()[0];
    let _plugin = start_plugin(host).await?;
    host.shell("touch sandbox; unshare --net=sandbox true", &[])
        .await?;
    let sandbox = host.directory().join("sandbox").display().to_string();

    for options in NETWORKS {
        let of_docker = [
            format!("network create app --driver recording --opt colour=red {options}"),
            format!("run --rm --network app {IMAGE} sh -c :"),
            "network rm app".to_owned(),
        ];
        for line in of_docker {
            host.docker(&Vec::from_iter(line.split(' ')))
                .await?
                .done()?;
        }
        let docker = take_calls(host).await?;
        let of_weft = [
            format!("network create app --driver recording --option colour=red {options}"),
            format!("endpoint create app web --join --netns {sandbox}"),
            "endpoint rm app web".to_owned(),
            "network rm app".to_owned(),
        ];
        for line in of_weft {
            host.weft(&Vec::from_iter(line.split(' '))).await?.done()?;
        }
        let weft = take_calls(host).await?;

        assert_eq!(weft.methods, docker.methods, "{options}");
        let mut missing = Vec::from_iter(docker.fields.difference(&weft.fields));
        missing.retain(|field| !field.contains(PRIVATE));
        let mut added = Vec::from_iter(weft.fields.difference(&docker.fields));
        added.retain(|field| !ADDITIONS.iter().any(|known| field.contains(known)));
        if options.contains("--internal") {
            // Docker omits the empty lists of ports there. Weft also passes its own option.
            added.retain(|field| {
                !field.contains("CreateEndpoint.body.Options.") && !field.contains("weft.internal")
            });
        }
        assert!(
            missing.is_empty() && added.is_empty(),
            "{options}: missing {missing:#?}, added {added:#?}"
        );
        assert_eq!(weft.subnets, docker.subnets, "{options}");
        assert_eq!(weft.sandbox, sandbox);
    }
    host.shell("umount sandbox", &[]).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker, Podman and python3"]
async fn endpoints_keep_one_link_with_the_mac_address_of_the_plugin() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    engines.start_weft().await?;
    let host = &engines.hosts()[0];
    let _plugin = start_plugin(host).await?;
    let create = "network create app --driver recording --subnet 10.89.0.0/24 --ipv6";
    host.weft(&Vec::from_iter(create.split(' ')))
        .await?
        .done()?;
    until_driver(host, "app", "weft").await?;
    host.shell("touch sandbox; unshare --net=sandbox true", &[])
        .await?;
    let sandbox = host.directory().join("sandbox").display().to_string();
    let join = [
        "endpoint", "create", "app", "web", "--join", "--netns", &sandbox,
    ];
    host.weft(&join).await?.done()?;
    let run = format!("run --detach --name box --network app --stop-signal KILL {IMAGE} sleep 900");
    host.docker(&Vec::from_iter(run.split(' '))).await?.done()?;
    host.install_podman().await?;
    let script = "podman network create --driver weft app; podman run --detach --name pod --network app box sleep 900";
    host.podman(script, "").await?;
    let fixed = format!("run --rm --network app --mac-address 02:00:00:00:00:09 {IMAGE} sh -c :");
    let refused = host.docker(&Vec::from_iter(fixed.split(' '))).await?;
    assert!(
        refused.stderr.contains("changed an assigned"),
        "{refused:?}"
    );

    let host = engines.host(0);
    host.stop_weft()?;
    host.start_weft(&[])?;
    host.until_up().await?;

    let calls = until(
        "all joins are repeated, and their links are deleted",
        async || {
            let calls = fs::read_to_string(host.directory().join("calls"))?;
            let links = host.shell("ip -brief link", &[]).await?;
            let is_done = calls.matches("NetworkDriver.Join").count() == 6
                && links.matches("out").count() == 3;
            Ok(
                match is_done && host.weft(&["status", "--check"]).await?.done().is_ok() {
                    true => Observation::Satisfied(calls),
                    false => Observation::NotYet(links + &calls),
                },
            )
        },
    )
    .await?;
    assert!(
        !calls.contains(r#""SandboxKey": """#) && !calls.contains("Leave"),
        "{calls}"
    );
    let of_endpoint = host
        .shell("ip -brief link; nsenter --net=sandbox ip link", &[])
        .await?;
    let of_container = host.docker(&["exec", "box", "ip", "link"]).await?.stdout;
    let script = "podman exec pod ip link; podman rm --force --time 0 pod >/dev/null";
    let of_podman = host.podman(script, "").await?;
    for links in [of_endpoint, of_container, of_podman] {
        assert!(
            links.contains("ee:ee:ee:ee:ee:ee") && !links.contains("rec"),
            "{links}"
        );
    }
    host.docker(&["rm", "--force", "box"]).await?.done()?;
    host.shell("umount sandbox", &[]).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and python3"]
async fn reply_of_an_ipam_plugin_that_cannot_be_used_as_written_is_named() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    engines.start_weft().await?;
    let host = &engines.hosts()[0];
    let _plugin = start_plugin(host).await?;
    let create = ["network", "create", "app", "--ipam-driver", "recording"];

    let without_subnet = host.weft(&create).await?;
    host.weft(&[&create[..], &["--subnet", "10.90.0.0/24"]].concat())
        .await?
        .done()?;
    let endpoint = host.weft(&["endpoint", "create", "app", "web"]).await?;

    without_subnet.refused(2, &["length /0", "name a subnet"])?;
    assert!(endpoint.done()?.contains("10.90.0.2/24"), "{endpoint:?}");
    let log = host.logged();
    assert_eq!(log.matches("another prefix length").count(), 1, "{log}");
    engines.end()
}

async fn start_plugin(host: &EngineHost) -> anyhow::Result<Child> {
    let socket = host.directory().join("plugins/recording.sock");
    let mut plugin = Command::new("nsenter");
    plugin.arg(format!("--net={}", host.network_namespace().display()));
    plugin
        .args(["python3", "-B", PLUGIN])
        .arg(&socket)
        .arg(host.directory().join("calls"));
    let plugin = plugin.stdout(Stdio::null()).kill_on_drop(true).spawn()?;
    until("the plugin listens", async || {
        Ok(Observation::when(socket.exists(), String::new))
    })
    .await?;
    Ok(plugin)
}

/// Waits until the network and its pools are released, and returns the calls since the last time.
async fn take_calls(host: &EngineHost) -> anyhow::Result<RecordedCalls> {
    let path = host.directory().join("calls");
    let text = until("the network is deleted", async || {
        let text = fs::read_to_string(&path)?;
        let count = |method| text.matches(method).count();
        let is_deleted = count("DeleteNetwork") > 0 && count("RequestPool") == count("ReleasePool");
        Ok(if is_deleted {
            Observation::Satisfied(text)
        } else {
            Observation::NotYet(text)
        })
    })
    .await?;
    fs::remove_file(&path)?;

    let mut calls = RecordedCalls::default();
    for call in serde_json::Deserializer::from_str(&text).into_iter::<Value>() {
        let call = call?;
        let method = call["method"].as_str().context("no method")?;
        if QUERIES.contains(&method) {
            continue;
        }
        // Docker also makes this call if there is nothing to revoke.
        if method.contains("Revoke") && !text.contains("ProgramExternal") {
            continue;
        }
        let (protocol, name) = method.split_once('.').context("no protocol")?;
        if !ADDITIONS.contains(&name) {
            calls
                .methods
                .entry(protocol.to_owned())
                .or_default()
                .push(name.to_owned());
        }
        add_fields(&mut calls.fields, method, &call["request"]);
        for family in ["IPv4Data", "IPv6Data"] {
            let subnet = call["request"]["body"][family][0].as_object();
            // The built-in allocators have their own names.
            let is_compared =
                |value: &Value| ![json!({}), json!("weft"), json!("LocalDefault")].contains(value);
            let fields = subnet.into_iter().flatten();
            let fields = fields.filter(|(_, value)| is_compared(value));
            (calls.subnets).extend(fields.map(|(name, value)| format!("{name}: {value}")));
        }
        if let Some(sandbox) = call["request"]["body"]["SandboxKey"].as_str() {
            sandbox.clone_into(&mut calls.sandbox);
        }
    }
    Ok(calls)
}

fn add_fields(fields: &mut BTreeSet<String>, path: &str, value: &Value) {
    let kind = match value {
        Value::Object(members) => {
            for (name, member) in members {
                add_fields(fields, &format!("{path}.{name}"), member);
            }
            "object"
        }
        Value::Array(items) => {
            for item in items {
                add_fields(fields, &format!("{path}[]"), item);
            }
            "list"
        }
        // Go sends an empty map as `null`, and reads both alike.
        Value::Null if path.ends_with(".Options") => "object",
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
    };
    fields.insert(format!("{path}: {kind}"));
}
