//! Nodes as a build of `weft-node` without the feature `control-socket` starts them.

use std::{sync::Arc, time::Duration};

use anyhow::Context;
use weft::{
    driver::Null,
    node::{ErrorKind, NetworkOptions, NodeBuilder},
};

use super::{DEADLINE, faults::until_problems, local};

#[tokio::test]
async fn small_nodes_allocate_addresses_and_return_with_their_endpoints() -> anyhow::Result<()> {
    let data = tempfile::tempdir()?;
    let first = small().start().await?;
    let stored = || small().data_dir(data.path());
    let joining = stored().join(first.address(), first.token().await?);
    let second = joining.start().await?;
    let (ours, theirs) = (first.network("app").await?, second.network("app").await?);
    let (web, db) = (ours.join("web").await?, theirs.join("db").await?);
    assert_ne!(web.addresses, db.addresses);

    let address = second.address();
    second.stop().await?;
    let second = stored().listen(address).start().await?;
    second.network("app").await?.replicated(1, DEADLINE).await?;

    let mut listed = ours.endpoints().await?;
    listed.sort_by(|a, b| a.name.cmp(&b.name));
    let addresses = Vec::from_iter(listed.into_iter().map(|it| it.addresses));
    assert_eq!(addresses, [db.addresses, web.addresses]);
    let metrics = first.metrics().await?;
    assert!(metrics.contains("\nweft_members{"), "{metrics}");
    Ok(())
}

#[tokio::test]
async fn small_node_refuses_an_option_that_it_cannot_check() -> anyhow::Result<()> {
    let node = small().start().await?;

    let options = NetworkOptions::default().option("weft.policy", "enforce");
    let refused = node.network_with("app", options).await.unwrap_err();

    assert_eq!(refused.kind(), ErrorKind::Invalid, "{refused}");
    assert!(refused.to_string().contains("weft.policy"), "{refused}");
    assert!(node.networks().await?.iter().all(|it| it.name() != "app"));
    Ok(())
}

#[tokio::test]
async fn remedies_name_methods_and_causes() -> anyhow::Result<()> {
    let node = small().name("first").start().await?;
    let app = node.network("app").await?;
    app.join("web").await?;
    let without_allocator = small().secret(crate::secret::OLD).start().await?;
    let unknown = NetworkOptions::default().driver("none");
    let namesake = small()
        .name("first")
        .join(node.address(), node.token().await?);
    let namesake = namesake.join_timeout(Duration::from_secs(5));

    let data = tempfile::tempdir()?;
    small().data_dir(data.path()).start().await?.stop().await?;
    let foreign = small().data_dir(data.path());
    let foreign = foreign.join(node.address(), node.token().await?);

    for (error, expected) in [
        (foreign.start().await.err(), "call `leave` first"),
        (app.remove().await.err(), "`Network::leave`"),
        (app.leave("db").await.err(), "no endpoint db"),
        (node.network_with("new", unknown).await.err(), "`driver`"),
        (
            without_allocator.network("app").await.err(),
            "`start_allocator`",
        ),
        (namesake.start().await.err(), "already named first"),
    ] {
        let text = error.context(expected)?.to_string();
        assert!(
            text.contains(expected) && !text.contains("`weft "),
            "{text}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn endpoint_without_its_driver_is_a_problem() -> anyhow::Result<()> {
    let data = tempfile::tempdir()?;
    let stored = || small().data_dir(data.path());
    let node = stored().driver("own", Arc::new(Null)).start().await?;
    let options = NetworkOptions::default().driver("own");
    node.network_with("app", options).await?.join("web").await?;
    node.stop().await?;

    let node = stored().start().await?;

    until_problems(&node, |found| found.concat().contains("register own")).await
}

fn small() -> NodeBuilder {
    local().without_container_network()
}
