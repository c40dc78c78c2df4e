//! Nodes as a build of `weft-node` without the feature `control-socket` starts them.

use weft::node::{ErrorKind, NetworkOptions, NodeBuilder};

use super::{DEADLINE, local};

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

fn small() -> NodeBuilder {
    local().without_container_network()
}
