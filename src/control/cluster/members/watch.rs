//! The watch of the members, with their roles in Raft.

use weft_agent::members::{MemberChanges, MemberWatchEvent, StateOrLabels};

use crate::{ControllerError, MemberDirectory};

/// A watch of the members. Stores only its position and the events that it has read but not returned.
pub struct MemberWatch {
    directory: MemberDirectory,
    changes: MemberChanges,
}

impl MemberDirectory {
    /// Watches the members: from a revision, or starting with a list.
    pub fn watch(&self, from: Option<u64>) -> MemberWatch {
        MemberWatch {
            directory: self.clone(),
            changes: self.members.watch(from),
        }
    }
}

impl MemberWatch {
    /// Lets [`Self::next_with_labels`] report labels.
    #[doc(hidden)]
    pub fn request_labels(&mut self) {
        self.changes.request_labels();
    }

    /// Waits for the next event. Cancellation loses no event.
    pub async fn next(&mut self) -> Result<MemberWatchEvent, ControllerError> {
        loop {
            if let StateOrLabels::State(event) = self.next_with_labels().await? {
                return Ok(*event);
            }
        }
    }

    /// As [`Self::next`]. The labels of a member follow the transition that made it alive.
    #[doc(hidden)]
    pub async fn next_with_labels(&mut self) -> Result<StateOrLabels, ControllerError> {
        let mut next = self.changes.next().await?;
        if let StateOrLabels::State(event) = &mut next
            && let MemberWatchEvent::Members { members, .. } = &mut **event
        {
            *members = self.directory.with_roles(std::mem::take(members));
        }
        Ok(next)
    }
}
