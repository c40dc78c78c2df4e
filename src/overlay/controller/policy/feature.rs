//! The part of the policy in the operations on networks and endpoints.

use futures_util::future::BoxFuture;
use weft_cluster::{
    ServiceError, UpdateNetwork, endpoints::properties, extension::StepResult,
    feature::NetworkFeature,
};
use weft_core::{
    model::{ContainerLabels, EndpointRecord, Name, NetworkId, NetworkRecord},
    overlay::ComparedItem,
    policy::{self, NetworkPolicy, PolicyMode, REVISION_OPTION},
    services::labels::compose_service,
    tables::{COMPOSE_SERVICES, POLICY},
};
use weft_driver::Options;
use weft_store::{Store, StoredEndpoint};

use super::{Policies, options::check_syntax, rules};

impl NetworkFeature for Policies {
    fn check<'a>(&'a self, driver: &'a Name, options: &'a Options) -> StepResult<'a> {
        Box::pin(async move {
            check_syntax(driver, options)?;
            self.check_members(&NetworkPolicy::read(driver, options))
                .await
        })
    }

    /// Gives a changed policy the next revision.
    fn revise<'a>(
        &'a self,
        request: &'a UpdateNetwork,
        before: &'a NetworkRecord,
        after: &'a mut NetworkRecord,
    ) -> StepResult<'a> {
        Box::pin(async move {
            if !changes_policy(request) {
                return Ok(());
            }
            check_syntax(&after.driver, &request.options)?;
            let current = self.newest(before).await?;
            let requested = NetworkPolicy::of(after);
            let is_changed = requested != NetworkPolicy::of(&current);
            if is_changed {
                self.check_members(&requested).await?;
            }
            let revision = policy::revision(&current).saturating_add(is_changed.into());
            if revision > 0 {
                let option = (REVISION_OPTION.to_owned(), revision.to_string());
                after.options.extend([option]);
            }
            Ok(())
        })
    }

    fn set_up<'a>(&'a self, record: &'a NetworkRecord) -> StepResult<'a> {
        Box::pin(async move {
            let record = self.newest(record).await?;
            if !NetworkPolicy::of(&record).is_active() {
                return self.remove(record.id).await;
            }
            if let Some(enforcer) = self.enforcer(record.id) {
                enforcer.set_record(record.clone()).await;
            } else if let Some(dataplane) = self.dataplane.get() {
                self.start(&record, dataplane).await?;
            }
            let network = record.id;
            let mode = NetworkPolicy::of(&record).mode;
            let stored = move |store: &Store| store.set_policy(network, Some(&record));
            self.store.access(stored).await?;
            self.guard_uplinks(network, mode).await
        })
    }

    fn until_applied<'a>(
        &'a self,
        network: NetworkId,
        driver: &'a Name,
        options: &'a Options,
    ) -> StepResult<'a> {
        Box::pin(async move {
            let requested = NetworkPolicy::read(driver, options);
            let stored = self.store.access(Store::policies).await?.remove(&network);
            if stored.is_some_and(|stored| NetworkPolicy::of(&stored) != requested) {
                let text = "has a newer policy than the restored cluster: repeat the change there";
                return Err(ServiceError::Membership(text.to_owned()).into());
            }
            if let Some(failure) = self.uplinks.failure(network).await {
                return Err(failure.into());
            }
            match self.enforcer(network) {
                Some(enforcer) => Ok(enforcer.until_applied(None).await?),
                None => Ok(()),
            }
        })
    }

    /// Publishes the entry after the aliases, so that no node ends the wait for an endpoint before it has all its names.
    fn apply_labels(
        &self,
        network: &NetworkRecord,
        endpoint: &mut StoredEndpoint,
        labels: &ContainerLabels,
    ) {
        let policy = NetworkPolicy::of(network);
        let service = compose_service(labels).filter(|_| policy.is_active());
        properties::set_record(endpoint, COMPOSE_SERVICES, service.as_ref());
        let new = policy::record_of_labels(&policy, labels);
        if new != properties::record(endpoint, POLICY) {
            endpoint.entries.retain(|entry| !POLICY.is(&entry.table));
            let id = endpoint.record.id;
            endpoint
                .entries
                .extend(new.map(|new| POLICY.entry(&id, &new)));
        }
    }

    fn awaits_labels(&self, endpoint: &StoredEndpoint) -> bool {
        properties::record(endpoint, POLICY).is_some_and(|policy| policy.is_pending)
    }

    fn admit<'a>(&'a self, endpoint: &'a EndpointRecord) -> StepResult<'a> {
        Box::pin(async move {
            self.uplinks.admit(endpoint).await?;
            match self.enforcer(endpoint.network) {
                Some(enforcer) => Ok(enforcer.until_applied(Some(endpoint.id)).await?),
                None => Ok(()),
            }
        })
    }

    fn remove(&self, network: NetworkId) -> StepResult<'_> {
        Box::pin(async move {
            let mut running = None;
            self.running
                .send_modify(|all| running = all.remove(&network));
            let stored = self.store.access(Store::policies).await?;
            if running.is_none() && !stored.contains_key(&network) {
                return Ok(());
            }
            if let Some(mut running) = running {
                // In this order, the task does not end during a write to the data file.
                let enforcer = &running.enforcer;
                enforcer.stop(&mut *enforcer.lock().await).await;
                running.task.shutdown().await;
            }
            let cleared = async {
                if let Some(dataplane) = self.dataplane.get()
                    && let Some(mut kernel) = rules::open(&**dataplane, network).await?
                {
                    kernel.clear().await?;
                }
                Ok(())
            };
            cleared.await.map_err(|error| {
                let what = "remove the policy of a network".to_owned();
                ServiceError::kernel(what, &error, "nftables")
            })?;
            self.guard_uplinks(network, PolicyMode::Open).await?;
            let removed = move |store: &Store| store.set_policy(network, None);
            self.store.access(removed).await
        })
    }

    fn objection_to_down_node(
        &self,
        request: &UpdateNetwork,
        after: &NetworkRecord,
    ) -> Option<&'static str> {
        (changes_policy(request) && NetworkPolicy::of(after).is_enforced())
            .then_some("it is down, and its containers may still run with the former policy")
    }

    fn stored_networks(&self) -> StepResult<'_, Vec<NetworkId>> {
        Box::pin(
            self.store
                .access(|store| Ok(store.policies()?.into_keys().collect())),
        )
    }

    fn after_restore<'a>(&'a self, network: &'a mut NetworkRecord) -> StepResult<'a> {
        Box::pin(async move {
            *network = self.newest(network).await?;
            Ok(())
        })
    }

    fn compare(&self, network: NetworkId) -> BoxFuture<'_, Vec<ComparedItem>> {
        Box::pin(async move {
            match self.enforcer(network) {
                Some(enforcer) => Vec::from_iter(enforcer.compare().await),
                None => Vec::new(),
            }
        })
    }
}

/// Returns whether an update sets or removes an option of the policy.
fn changes_policy(request: &UpdateNetwork) -> bool {
    let mut names = request.options.keys().chain(&request.remove_options);
    names.any(|name| policy::is_policy_option(name))
}
