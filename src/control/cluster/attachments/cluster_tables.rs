//! Sends drivers the tables of the cluster scope that they follow.

use std::{collections::BTreeMap, ops::ControlFlow, sync::Arc};

use futures_util::future::try_join_all;
use tokio::sync::{Mutex, oneshot};
use weft_contract::{Driver, TableInterest};
use weft_state::model::{Name, NetworkId};
use weft_transport::Stopped;

use super::{
    NetworkAttachments,
    feed::{Feed, FeedPositions},
    report_initial_sync,
};

/// For each plugin with cluster tables, a lock that the task of one of its networks holds while it runs the feed.
pub(super) type PluginFeeds = Mutex<BTreeMap<Name, Arc<Mutex<()>>>>;

impl NetworkAttachments {
    /// Runs a feed for each built-in driver that has [cluster tables](Driver::cluster_tables).
    pub(crate) async fn feed_cluster_tables(self) -> Result<(), Stopped> {
        let mut feeds = Vec::new();
        self.registry.walk(|_, driver| {
            let interests = driver.cluster_tables();
            if !interests.is_empty() && driver.address().is_none() {
                feeds.push(self.feed(driver.clone(), interests));
            }
            ControlFlow::Continue(())
        });
        try_join_all(feeds).await.map(drop)
    }

    /// Runs the feed of a plugin, once no other network of the plugin does. Ends only with the node.
    pub(super) async fn feed_plugin(
        &self,
        name: &Name,
        driver: &Arc<dyn Driver>,
    ) -> Result<(), Stopped> {
        let interests = driver.cluster_tables();
        if interests.is_empty() || driver.address().is_none() {
            return std::future::pending().await;
        }
        let lock = self
            .cluster_feeds
            .lock()
            .await
            .entry(name.clone())
            .or_default()
            .clone();
        let _running = lock.lock().await;
        Box::pin(self.feed(driver.clone(), interests)).await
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
