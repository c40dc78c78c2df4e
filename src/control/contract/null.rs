//! The null driver: its endpoints have only a loopback interface and no table entries.

use std::collections::BTreeMap;

use futures_util::future::{self, BoxFuture};

use super::{
    Capability, Driver, DriverError, Joined, Scope, TableEvent, TableInterest,
    contract::is_foreign_option,
};
use crate::core::model::{
    EndpointId, EndpointRecord, Key, NetworkId, NetworkRecord, Prefix, TableName, Value,
};

/// The driver `null`. It has no state, so every call succeeds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Null;

pub(crate) fn done<T: Send + Default + 'static>() -> BoxFuture<'static, Result<T, DriverError>> {
    Box::pin(future::ready(Ok(T::default())))
}

impl Driver for Null {
    fn capability(&self) -> Capability {
        Capability {
            data_scope: Scope::Local,
            connectivity_scope: Scope::Local,
        }
    }

    fn check_options(&self, options: &BTreeMap<String, String>) -> Result<(), DriverError> {
        let mut unknown = options.iter();
        match unknown.find(|(option, _)| !is_foreign_option(option)) {
            Some((option, value)) => Err(DriverError::Option {
                option: option.clone(),
                value: value.clone(),
                expected: "unknown option; a network of the null driver has none",
            }),
            None => Ok(()),
        }
    }

    fn create_network<'a>(
        &'a self,
        _network: &'a NetworkRecord,
    ) -> BoxFuture<'a, Result<Vec<TableInterest>, DriverError>> {
        done()
    }

    fn delete_network(&self, _network: NetworkId) -> BoxFuture<'_, Result<(), DriverError>> {
        done()
    }

    fn create_endpoint<'a>(
        &'a self,
        _endpoint: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<Vec<Prefix>, DriverError>> {
        done()
    }

    fn delete_endpoint(
        &self,
        _network: NetworkId,
        _endpoint: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>> {
        done()
    }

    fn join<'a>(
        &'a self,
        _endpoint: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<Joined, DriverError>> {
        done()
    }

    fn leave(
        &self,
        _network: NetworkId,
        _endpoint: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>> {
        done()
    }

    fn event_notify<'a>(
        &'a self,
        _events: &'a [TableEvent],
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        done()
    }

    fn decode_table_entry(
        &self,
        _table: &TableName,
        _key: &Key,
        _value: &Value,
    ) -> Option<(EndpointId, BTreeMap<String, String>)> {
        None
    }

    fn inspect(&self, _network: NetworkId) -> BoxFuture<'_, serde_json::Value> {
        Box::pin(future::ready(serde_json::Value::Null))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_is_rejected_unless_it_belongs_to_another_program() {
        let check = |option: &str| {
            let options = BTreeMap::from([(option.to_owned(), "1".to_owned())]);
            Null.check_options(&options).is_ok()
        };

        assert!(check("com.docker.network.driver.mtu"));
        assert!(!check("mtu"));
    }
}
