//! Nodes inside a program.

mod drivers;
mod ephemeral;
mod faults;
mod light;
mod process;
mod secret;
mod small;
mod worker;

use std::{collections::BTreeMap, time::Duration};

use anyhow::Context;
use tokio::time::timeout;
use weft::node::{Change, ErrorKind, MemberState, NetworkOptions, Node, NodeBuilder, Watch};

const DEADLINE: Duration = Duration::from_mins(2);

#[tokio::test]
async fn members_and_entries_of_another_node_come_and_go() -> anyhow::Result<()> {
    let first = local().name("first").start().await?;
    let mut members = first.watch_members();
    assert_eq!(next(&mut members).await?.id, first.id());
    let second = joining(&first)
        .await?
        .name("second")
        .label("role", "db")
        .start()
        .await?;
    let (ours, theirs) = tokio::try_join!(first.network("app"), second.network("app"))?;
    let table = ours.table("t")?;
    theirs
        .table("t")?
        .put_all([("a", "0"), ("b", "2"), ("a", "1")])
        .await?;
    theirs.replicated(1, DEADLINE).await?;
    let mut changes = table.watch_prefix("a");

    let entry = table.get("a").await?.context("no entry")?;
    assert_eq!((entry.value(), entry.owner()), (&b"1"[..], second.id()));
    assert_eq!(
        [next(&mut changes).await?, next(&mut changes).await?],
        [Change::Put(entry.clone()), Change::Synced]
    );
    assert_eq!(table.page("", Some(b"a"), 5).await?, table.list("b").await?);
    let refused = table.put_all([("c", "3"), ("a", "3")]).await.unwrap_err();
    assert!(refused.to_string().starts_with("key \"a\": "), "{refused}");
    assert_eq!(
        (refused.kind(), refused.owner()),
        (ErrorKind::NotOwner, Some(second.id()))
    );
    assert_eq!(
        (table.get("c").await?, table.remove("c").await?),
        (None, false)
    );
    for role in ["db", "web"] {
        second.set_label("role", role).await?;
        while next(&mut members)
            .await?
            .labels
            .get("role")
            .is_none_or(|seen| seen != role)
        {}
    }

    second.stop().await?;

    assert_eq!(next(&mut changes).await?, Change::Removed(entry));
    let left = next(&mut members).await?;
    assert_eq!(
        (left.name.as_str(), left.state),
        ("second", MemberState::Left)
    );
    assert_eq!(first.members().await?.len(), 1);
    ours.remove().await?;
    assert_eq!(timeout(DEADLINE, changes.next()).await?, None);
    Ok(())
}

#[tokio::test]
async fn node_with_a_data_directory_returns_with_its_entries_until_it_leaves() -> anyhow::Result<()>
{
    let directory = tempfile::tempdir()?;
    let start = || local().data_dir(directory.path()).start();
    let node = start().await?;
    let network = node.network("app").await?;
    let web = network.join("web").await?;
    network
        .table("t")?
        .with_endpoint("web")
        .put("k", "v")
        .await?;
    assert_eq!(start().await.unwrap_err().kind(), ErrorKind::Conflict);

    drop(node);
    let node = start().await?;

    assert_eq!(
        network.endpoints().await.unwrap_err().kind(),
        ErrorKind::Stopped
    );
    let network = node.network("app").await?;
    assert_eq!(network.endpoints().await?, [web]);
    assert_eq!(network.table("t")?.list("").await?.len(), 1);
    network.leave("web").await?;
    assert_eq!(network.table("t")?.list("").await?, []);
    node.leave().await?;
    assert_ne!(start().await?.id(), node.id());
    Ok(())
}

#[tokio::test]
async fn cluster_with_tokens_has_member_lists_claims_and_names_of_owners() -> anyhow::Result<()> {
    let first = local().name("first").start().await?;
    let ours = first.network("app").await?.table("t")?;
    ours.claim("k", "1").await?;
    let second = joining(&first).await?.name("second").start().await?;
    let theirs = second.network("app").await?.table("t")?;

    let list = next(&mut second.watch_member_lists()).await?;
    assert_eq!(
        Vec::from_iter(list.iter().map(|member| &member.name)),
        ["first", "second"]
    );
    let mut changes = ours.watch();
    while next(&mut changes).await? != Change::Synced {}

    theirs.claim("k", "2").await?;
    let Change::Put(taken) = next(&mut changes).await? else {
        anyhow::bail!("the claim has not arrived")
    };
    assert_eq!(taken.owner_name(), Some("second"));

    theirs.remove("k").await?;
    // The lost claim may show for a moment, until its deletion is stored.
    while !matches!(next(&mut changes).await?, Change::Removed(_)) {}
    assert_eq!(ours.get("k").await?, None);
    Ok(())
}

#[tokio::test]
async fn single_time_of_the_full_library_reaches_its_failure_detector() -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;
    let socket = place.path().join("weft.sock");
    let time = Duration::from_millis(4_321);

    let builder = local().timing(weft::node::Timing::SuspectFor, time);
    let _node = builder.control_socket(&socket).start().await?;

    let settings = weft::api::client::Client::new(socket).membership().await?;
    let changed = settings
        .figures
        .iter()
        .filter(|setting| setting.value != setting.default);
    assert_eq!(
        Vec::from_iter(changed.map(|setting| (&*setting.name, &*setting.value))),
        [("suspect-for", "4321ms")]
    );
    Ok(())
}

#[tokio::test]
async fn reader_that_misses_changes_arrives_at_the_table() -> anyhow::Result<()> {
    let node = local().start().await?;
    let table = node.network("app").await?.table("t")?;
    table.put("gone", "").await?;
    let mut changes = table.watch();
    let mut copy = BTreeMap::from([("gone".to_owned(), String::new())]);
    while next(&mut changes).await? != Change::Synced {}

    // The queue of the watch is full after the first round, and the later ones exceed the history.
    for round in 0..20 {
        table
            .put_all((0..1_000).map(|key| (key.to_string(), round.to_string())))
            .await?;
        if round == 1 {
            table.remove("gone").await?;
        }
    }

    let mut count = 0;
    while copy.len() != 1_000 || copy.values().any(|value| value != "19") {
        match next(&mut changes).await? {
            Change::Put(entry) => copy.insert(entry.key_text().into(), entry.value_text().into()),
            Change::Removed(entry) => copy.remove(&*entry.key_text()),
            Change::Synced => anyhow::bail!("synced twice"),
        };
        count += 1;
    }
    assert!(count < 20_000, "the watch has missed no change");
    Ok(())
}

#[tokio::test]
async fn remedy_names_a_method_and_keeps_a_path_that_looks_like_a_flag() -> anyhow::Result<()> {
    let data = tempfile::tempdir()?;
    let path = data.path().join("--name");
    let _user = local().data_dir(&path).start().await?;

    let error = local()
        .data_dir(&path)
        .start()
        .await
        .unwrap_err()
        .to_string();

    assert!(
        error.contains("/--name/") && error.ends_with("another `data_dir`"),
        "{error}"
    );
    Ok(())
}

#[tokio::test]
async fn each_mistake_has_its_kind() -> anyhow::Result<()> {
    let node = local().start().await?;
    let other = local().start().await?;
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let token = other.token().await?;
    node.network("app").await?;
    let data = tempfile::tempdir()?;
    let (used, socket) = (data.path().join("used"), data.path().join("socket"));
    let _user = local()
        .data_dir(&used)
        .control_socket(&socket)
        .start()
        .await?;

    for (builder, kind) in [
        (local().name("a b"), ErrorKind::Invalid),
        (local().listen(node.address()), ErrorKind::Conflict),
        (local().data_dir(&used), ErrorKind::Conflict),
        (local().control_socket(&socket), ErrorKind::Conflict),
        (
            local().driver("overlay", std::sync::Arc::new(weft::driver::Null)),
            ErrorKind::Invalid,
        ),
        (local().join(node.address(), "token"), ErrorKind::Invalid),
        (local().join(node.address(), &token), ErrorKind::WrongToken),
        (
            local()
                .join(silent.local_addr()?, &token)
                .join_timeout(Duration::from_millis(200)),
            ErrorKind::TimedOut,
        ),
    ] {
        let error = builder.start().await.unwrap_err();
        assert_eq!(error.kind(), kind, "{error}");
        assert!(!error.to_string().contains("--"), "{error}");
    }
    for (name, driver, kind) in [
        ("app", "null", ErrorKind::AlreadyExists),
        ("new", "none", ErrorKind::NotFound),
    ] {
        let error = node
            .network_with(name, NetworkOptions::default().driver(driver))
            .await
            .unwrap_err();
        assert_eq!(error.kind(), kind, "{error}");
    }
    Ok(())
}

fn local() -> NodeBuilder {
    Node::builder().listen("127.0.0.1:0")
}

async fn joining(seed: &Node) -> anyhow::Result<NodeBuilder> {
    Ok(local().join(seed.address(), seed.token().await?))
}

async fn next<T>(watch: &mut Watch<T>) -> anyhow::Result<T> {
    timeout(DEADLINE, watch.next())
        .await?
        .context("the watch has ended")
}
