//! Pages of lists, and writes of many entries.

use cluster_tests::cluster::Strace;
use futures_util::future::{join_all, try_join_all};
use weft::api::{
    client::ClientError,
    http::types::{Blob, Code, PutEntries, PutMode},
};

use crate::tables::{request, succeed, with_network};

#[tokio::test]
async fn pages_of_a_prefix_equal_its_complete_list() -> anyhow::Result<()> {
    let cluster = with_network(1).await?;
    let client = cluster[0].client();
    for first in (0..9_000).step_by(1_000) {
        client
            .put_all("app", "t", &numbered(first..first + 1_000))
            .await?;
    }
    client.remove("app", "t", &"20".into()).await?;
    let mut expected = client.entries("app", "t").await?;
    assert_eq!(expected.len(), 8_999);
    expected.retain(|entry| entry.key.0.starts_with(b"2"));

    let mut after = Blob::default();
    for page in expected.chunks(400).chain([&[][..]]) {
        let line = format!(
            "GET /v1/networks/app/tables/t?prefix=2&limit=400&after={}",
            after.as_text().unwrap_or_default()
        );
        assert_eq!(
            request(&cluster[0], &line, "").await?,
            (200, serde_json::to_string(page)?)
        );
        after = page.last().map_or(after, |entry| entry.key.clone());
    }

    let listed = cluster[0]
        .run_line("table ls app t --prefix 2 --after 2 --limit 2")
        .await?;
    let keys = listed
        .done()?
        .lines()
        .filter_map(|line| line.split(' ').next());
    assert_eq!(Vec::from_iter(keys), ["KEY", "200", "2000"]);
    cluster.end().await
}

#[tokio::test]
async fn refused_request_writes_none_of_its_entries() -> anyhow::Result<()> {
    let cluster = with_network(2).await?;
    let client = cluster[0].client();
    succeed(&cluster[1], "table put app t 9 theirs --wait").await?;
    let mut long_value = numbered(0..3);
    long_value.entries[2].value = "x".repeat(70_000).as_str().into();

    for (request, code) in [
        (numbered(10..1_011), Code::TooLarge),
        (long_value, Code::TooLarge),
        (numbered(0..10), Code::NotOwner),
    ] {
        let refused = client.put_all("app", "t", &request).await;

        assert!(
            matches!(&refused, Err(ClientError::Refused(failure)) if failure.code == code),
            "{refused:?}"
        );
        assert_eq!(client.entries("app", "t").await?.len(), 1);
    }
    cluster.end().await
}

#[tokio::test]
async fn one_of_many_concurrent_creations_or_removals_succeeds() -> anyhow::Result<()> {
    let cluster = with_network(1).await?;
    let client = cluster[0].client();
    let create = async |number: u32| {
        let mut request = numbered([number / 8]);
        request.mode = PutMode::Create;
        client.put_all("app", "t", &request).await
    };
    let remove = async |number: u32| {
        client
            .remove("app", "t", &(number / 8).to_string().as_str().into())
            .await
    };

    let created = join_all((0..64).map(create)).await;
    let removed = join_all((0..64).map(remove)).await;

    assert_eq!(
        [created, removed].map(|results| results.iter().flatten().count()),
        [8, 8]
    );
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs strace"]
async fn concurrent_writes_share_syncs_and_survive_a_crash() -> anyhow::Result<()> {
    let mut cluster = with_network(1).await?;
    let client = cluster[0].client().clone();
    succeed(&cluster[0], "table put app t 0 v").await?;
    let strace = Strace::slow_syncs(&cluster[0]).await?;

    try_join_all((0..64).map(async |number| client.put_all("app", "t", &numbered([number])).await))
        .await?;

    let syncs = strace.into_output().await?.matches("sync(").count();
    assert!((1..32).contains(&syncs), "{syncs} syncs");
    cluster[0].kill().await?;
    cluster[0].start()?;
    cluster[0].until_ready().await?;
    assert_eq!(client.entries("app", "t").await?.len(), 64);
    cluster.end().await
}

fn numbered(keys: impl IntoIterator<Item = u32>) -> PutEntries {
    PutEntries::new(
        keys.into_iter()
            .map(|key| (key.to_string().as_str().into(), "v".into())),
    )
}
