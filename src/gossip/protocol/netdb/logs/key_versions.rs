//! The versions of a key: one for each log that contains it.

use super::LogId;
use crate::{
    model::{Hlc, Mutated, Mutation, NodeId, Value},
    wire::signature::Hash,
};

/// The newest entry of one log for a key.
#[derive(Clone, Debug)]
pub(crate) struct KeyVersion {
    /// The slot of the log.
    pub(crate) log: u32,
    pub(crate) seq: u64,
    pub(crate) written: Hlc,
    pub(crate) value: Option<Value>,
    /// The hash of the log entry.
    pub(crate) hash: Hash,
}

/// The versions of one key, nearly always one.
#[derive(Clone, Debug)]
pub(crate) enum KeyVersions {
    One(KeyVersion),
    Many(Vec<KeyVersion>),
}

impl KeyVersions {
    pub(crate) fn as_slice(&self) -> &[KeyVersion] {
        match self {
            Self::One(version) => std::slice::from_ref(version),
            Self::Many(versions) => versions,
        }
    }

    pub(crate) fn of(&self, log: u32) -> Option<&KeyVersion> {
        self.as_slice().iter().find(|version| version.log == log)
    }

    /// Returns the visible version and its owner: of the versions in shown logs that are not tombstones, the one with the
    /// greatest (Hlc, owner). For each owner only its newest log counts, so a key that a new generation has deleted is gone
    /// even while the former generation is visible.
    ///
    /// `shown_log` returns the log in a slot, if it is shown.
    pub(crate) fn winner(
        &self,
        mutated: Mutated,
        shown_log: impl Fn(u32) -> Option<LogId>,
    ) -> Option<(&KeyVersion, NodeId)> {
        let is_newest = |id: &LogId| {
            let mut others = self
                .as_slice()
                .iter()
                .filter_map(|version| shown_log(version.log));
            !others.any(|other| other.owner == id.owner && other > *id)
        };
        let mut shown = self.as_slice().iter().filter_map(|version| {
            let id = shown_log(version.log)?;
            (version.value.is_some() && is_newest(&id)).then_some((version, id.owner))
        });
        if mutated.has(Mutation::IgnoreOrder) {
            shown.next()
        } else {
            shown.max_by_key(|(version, owner)| (version.written, *owner, version.seq))
        }
    }

    /// Inserts a version. Returns the former one of the same log.
    pub(crate) fn put(&mut self, version: KeyVersion) -> Option<KeyVersion> {
        match self {
            Self::One(former) if former.log == version.log => {
                Some(std::mem::replace(former, version))
            }
            Self::One(_) => {
                let Self::One(former) = std::mem::replace(self, Self::Many(Vec::with_capacity(2)))
                else {
                    unreachable!("matched above");
                };
                if let Self::Many(versions) = self {
                    versions.extend([former, version]);
                }
                None
            }
            Self::Many(versions) => match versions.iter_mut().find(|v| v.log == version.log) {
                Some(former) => Some(std::mem::replace(former, version)),
                None => {
                    versions.push(version);
                    None
                }
            },
        }
    }

    /// Removes the version of a log. Returns it, and whether no version is left.
    pub(crate) fn take(&mut self, log: u32) -> (Option<KeyVersion>, bool) {
        match self {
            Self::One(version) if version.log == log => {
                let Self::One(version) = std::mem::replace(self, Self::Many(Vec::new())) else {
                    unreachable!("matched above");
                };
                (Some(version), true)
            }
            Self::One(_) => (None, false),
            Self::Many(versions) => {
                let found = versions.iter().position(|version| version.log == log);
                let taken = found.map(|at| versions.swap_remove(at));
                (taken, versions.is_empty())
            }
        }
    }
}
