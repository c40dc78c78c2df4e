//! Sends drivers the tables of the cluster scope that they follow.

use std::{ops::ControlFlow, sync::Arc};

use futures_util::future::try_join_all;
use tokio::sync::oneshot;
use weft_core::model::NetworkId;
use weft_driver::{Driver, TableInterest};
use weft_transport::Stopped;

use super::{
    NetworkAttachments,
    feed::{Feed, FeedPositions},
    report_initial_sync,
};

impl NetworkAttachments {
    /// Runs a feed for each registered driver that has [cluster tables](Driver::cluster_tables).
    pub(crate) async fn feed_cluster_tables(self) -> Result<(), Stopped> {
        let mut feeds = Vec::new();
        self.registry.walk(|_, driver| {
            let interests = driver.cluster_tables();
            if !interests.is_empty() {
                feeds.push(self.feed(driver.clone(), interests));
            }
            ControlFlow::Continue(())
        });
        try_join_all(feeds).await.map(drop)
    }

    async fn feed(
        &self,
        driver: Arc<dyn Driver>,
        interests: Vec<TableInterest>,
    ) -> Result<(), Stopped> {
        let mut feed = Feed::new(
            self.handle.clone(),
            NetworkId::CLUSTER,
            FeedPositions::default(),
        );
        let (initial_sync, all_delivered) = oneshot::channel();
        let report = async {
            all_delivered.await.map_err(|_dropped| Stopped)?;
            report_initial_sync(&*driver, NetworkId::CLUSTER, "cluster scope").await;
            Ok(())
        };
        tokio::try_join!(feed.run(&*driver, &interests, initial_sync), report).map(drop)
    }
}
