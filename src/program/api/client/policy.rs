//! Requests about network policies.

use super::{Client, ClientError, uri::with_query};
use crate::http::policy::{DenialReport, PolicyListing};

impl Client {
    /// Requests the permissions of one network, or of all that have any.
    pub async fn policies(&self, network: Option<&str>) -> Result<Vec<PolicyListing>, ClientError> {
        let uri = with_query("/v1/policy".to_owned(), &[("network", network)]);
        self.get(&uri).await
    }

    /// Requests the flows without a permission from all nodes.
    pub async fn denials(&self, network: Option<&str>) -> Result<DenialReport, ClientError> {
        let uri = with_query("/v1/policy/denied".to_owned(), &[("network", network)]);
        self.get(&uri).await
    }
}
