//! Notifies the TCP connections to a backend that it is lost.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    rc::Rc,
};

use tokio::sync::Notify;

/// Backends without connections are removed when another one is added.
#[derive(Default)]
pub(super) struct BackendResets(RefCell<BTreeMap<IpAddr, Rc<Notify>>>);

impl BackendResets {
    /// Returns the notification for the connections to a backend.
    pub(super) fn subscribe(&self, backend: IpAddr) -> Rc<Notify> {
        let mut all = self.0.borrow_mut();
        if !all.contains_key(&backend) {
            all.retain(|_, lost| Rc::strong_count(lost) > 1);
        }
        all.entry(backend).or_default().clone()
    }

    pub(super) fn notify(&self, backends: &BTreeSet<IpAddr>) {
        let all = self.0.borrow();
        for lost in backends.iter().filter_map(|backend| all.get(backend)) {
            lost.notify_waiters();
        }
    }
}
