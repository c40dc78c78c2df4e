//! Names with routing rules in the sandbox, without an uplink, and for a daemon in a user namespace.

use anyhow::ensure;
use cluster_tests::cluster::{
    Cluster, DEADLINE, Observation, Underlay, inside, run, udp_in, until,
};
use hickory_proto::op::{Message, ResponseCode};
use tokio::{process::Command, time::timeout};

use super::{MISSING, addresses, ask, query, until_found};
use crate::{WEFT, create, join};

/// Runs a node with two endpoints, and prints the answer to a query and the result of a new service.
const NODE_SCRIPT: &str = r#"
ip link set lo up && ip link add uplink type bridge && ip address add 10.1.0.1/24 dev uplink && ip link set uplink up
mount -t tmpfs tmpfs /run
weft() { "$WEFT" --socket /run/weft.sock "$@"; }
"$WEFT" up --init --socket /run/weft.sock --data-dir /run/data --listen 10.1.0.1:9338 --docker off >/run/log 2>&1 &
for _ in $(seq 600); do weft status --check >/dev/null 2>&1 && break; sleep 0.1; done
weft network create app --subnet 10.7.0.0/24
for name in web client; do
    ip netns add $name && weft endpoint create app $name --join --netns /run/netns/$name
done
nsenter --net=/run/netns/client busybox nslookup -type=a web. 198.51.100.53 || true
weft service create app web 2>&1 && echo service created
true"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn names_resolve_after_a_vpn_client_has_taken_all_routes() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create(&cluster, "app", &["10.7.0.0/24", "fd00:7::/64"]).await?;
    let client = join(&cluster, 0, "app", "client").await?;
    // The rules of wg-quick, which get the first priorities.
    let script = "ip link add vpn type veth peer name far; ip link set vpn up; ip link set far up
        for family in -4 -6; do
            ip $family route add default dev vpn table 51820
            ip $family rule add not fwmark 51820 table 51820
            ip $family rule add table main suppress_prefixlength 0
        done";

    inside(&client.sandbox.path(), &["sh", "-ec", script])?;

    for family in ["-4", "-6"] {
        until(
            "the rule of Weft is first again, and the others keep their order",
            async || {
                let rules = inside(&client.sandbox.path(), &["ip", family, "rule"])?;
                let words = ["local", "fwmark 0x7765", "suppress", "51820", "main"];
                let is_ordered = rules
                    .lines()
                    .zip(words)
                    .all(|(rule, word)| rule.contains(word));
                Ok(Observation::when(is_ordered, || rules))
            },
        )
        .await?;
    }
    for server in MISSING {
        let answer = ask(&client.sandbox, server, query("client")?, false).await?;
        ensure!(addresses(&answer) == [client.address], "{answer}");
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn socket_that_is_bound_to_an_interface_gets_names() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create(&cluster, "app", &["10.7.0.0/24", "fd00:7::/64"]).await?;
    let client = join(&cluster, 0, "app", "client").await?;
    until_found(&client.sandbox, "client", &client).await?;

    for (any, server) in [("0.0.0.0:0", MISSING[1]), ("[::]:0", MISSING[2])] {
        let socket = udp_in(client.sandbox.path(), any.parse()?)?;
        socket.bind_device(Some(b"eth0"))?;
        socket
            .send_to(&query("client")?.to_vec()?, (server, 53))
            .await?;

        let mut answer = [0; 512];
        let length = timeout(DEADLINE, socket.recv(&mut answer)).await??;
        ensure!(
            addresses(&Message::from_vec(&answer[..length])?) == [client.address],
            "{server}"
        );
    }
    cluster.end().await
}

/// The gateway reports a missing route only for the first few packets of each second.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn search_domain_ends_at_once_if_the_default_route_is_the_gateway() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create(&cluster, "app", &["10.7.0.0/24", "fd00:7::/64"]).await?;
    let client = join(&cluster, 0, "app", "client").await?;
    until_found(&client.sandbox, "client", &client).await?;

    for server in &MISSING[1..] {
        for is_tcp in [false, true].repeat(20) {
            let answer = ask(&client.sandbox, server, query("client.corp.test")?, is_tcp).await?;
            ensure!(
                answer.metadata.response_code == ResponseCode::NXDomain,
                "{answer}"
            );
        }
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs user namespaces, ip and busybox"]
async fn daemon_in_a_user_namespace_has_names_and_explains_a_refused_service() -> anyhow::Result<()>
{
    let mut command = Command::new("unshare");
    // All processes end with the first one of their PID namespace.
    command.args([
        "--map-root-user",
        "--net",
        "--mount-proc",
        "--pid",
        "--fork",
        "--kill-child",
    ]);
    command.args(["sh", "-ec", NODE_SCRIPT]).env("WEFT", WEFT);

    let printed = run(command, b"").await?;

    let printed = printed.done()?;
    ensure!(printed.contains("Address: 10.7.0."), "{printed}");
    let is_explained = printed.contains("in a user namespace, this kernel refuses")
        && !printed.contains("nft_nat");
    ensure!(
        is_explained || printed.contains("service created"),
        "{printed}"
    );
    Ok(())
}
