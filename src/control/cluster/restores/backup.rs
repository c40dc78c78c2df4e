//! Backups of the cluster's state, and their file format.

use anyhow::{Context, ensure};
use bincode::{Decode, Encode};
use tokio::time::{sleep, timeout};
use weft_raft::RaftBackup;
use weft_state::{
    allocator::Allocator,
    membership::MemberUpdate,
    model::{ClusterId, Name, NodeId, UnixMillis},
    policy::any_active,
    wire::codec,
};
use weft_transport::{clock, trust::digest};

use super::{CONFIRM_WITHIN, RETRY, Restores};
use crate::ControllerError;

/// The first line of a backup. Its number is the version of the format.
const MAGIC: &[u8] = b"weft backup 1\n";
/// The same if a network has a policy, which earlier releases would restore as an open network.
const MAGIC_WITH_POLICY: &[u8] = b"weft backup 2\n";
/// The same for a cluster with a shared secret. It contains no keys, and the id of the cluster follows the header.
const MAGIC_WITH_SECRET: &[u8] = b"weft backup 3\n";

/// The state of a cluster, as one of its nodes had it.
#[derive(Debug)]
#[doc(hidden)]
pub struct Backup {
    pub header: BackupHeader,
    pub raft: RaftBackup,
    /// The id of a cluster with a shared secret. Its state has the founding id instead.
    pub secret_cluster: Option<ClusterId>,
}

/// The origin of a backup.
#[derive(Debug, Encode, Decode)]
pub struct BackupHeader {
    pub node: NodeId,
    pub name: Name,
    pub made: UnixMillis,
    /// The addresses of the members.
    pub members: Vec<MemberUpdate>,
}

impl Backup {
    /// Returns the content of the file: the first line, the SHA-256 of the rest, the length of the header as four bytes in big
    /// endian, the header with the position in the Raft log, and the allocator's snapshot.
    pub fn encode(&self) -> Vec<u8> {
        let (meta, snapshot) = self.raft.encode();
        let mut header = codec::encode(&(&self.header, meta));
        header.extend(self.secret_cluster.iter().flat_map(codec::encode));
        let length = u32::try_from(header.len()).unwrap_or(u32::MAX);
        let rest = [&length.to_be_bytes(), &header[..], &snapshot].concat();
        let has_policy = any_active(self.raft.state().networks().values());
        let magic = match self.secret_cluster {
            Some(_) => MAGIC_WITH_SECRET,
            None if has_policy => MAGIC_WITH_POLICY,
            None => MAGIC,
        };
        [magic, &digest(&rest), &rest].concat()
    }

    /// Decodes the content of a file.
    pub fn decode(bytes: &[u8]) -> anyhow::Result<Self> {
        let unknown =
            "it is no backup of this version of weft, or a transfer as text has changed it";
        let damaged = "it is incomplete or damaged";
        let mut magics = [MAGIC, MAGIC_WITH_POLICY, MAGIC_WITH_SECRET].into_iter();
        let rest = magics
            .find_map(|magic| bytes.strip_prefix(magic))
            .context(unknown)?;
        let (sum, rest) = rest.split_first_chunk().context(damaged)?;
        ensure!(*sum == digest(rest), damaged);
        let (length, rest) = rest.split_first_chunk().context(damaged)?;
        let length = usize::try_from(u32::from_be_bytes(*length))?;
        let (header, snapshot) = rest.split_at_checked(length).context(damaged)?;
        let ((header, meta), secret_cluster): ((BackupHeader, Vec<u8>), _) =
            if bytes.starts_with(MAGIC_WITH_SECRET) {
                codec::decode(header).map(|(both, cluster)| (both, Some(cluster)))?
            } else {
                (codec::decode(header)?, None)
            };
        let raft = RaftBackup::decode(&meta, snapshot)?;
        Ok(Self {
            header,
            raft,
            secret_cluster,
        })
    }
}

impl Restores {
    /// Returns the state of the cluster with all committed changes.
    pub async fn backup(&self) -> Result<Backup, ControllerError> {
        self.context.require_allocator().await?;
        let confirmed = self
            .raft
            .confirmed()
            .await
            .ok_or(ControllerError::NoLeader)?;
        let (status, node) = (self.raft.status(), self.context.node());
        let has_log = status.voters.contains(&node) || status.learners.contains(&node);
        let applied = async {
            while self.raft.read(Allocator::last_entry_seq) < confirmed.last_entry_seq {
                sleep(RETRY.0).await;
            }
        };
        if has_log && timeout(CONFIRM_WITHIN, applied).await.is_ok() {
            let header = BackupHeader {
                node,
                name: self.context.own_name().clone(),
                made: clock::wall(),
                members: self.handle.member_states().await?,
            };
            let raft = self.raft.backup();
            let secret_cluster = (!self.context.has_tokens()).then(|| self.context.cluster());
            return Ok(Backup {
                header,
                raft,
                secret_cluster,
            });
        }
        let leader = self.name_of(confirmed.leader).await;
        Err(ControllerError::Named {
            text: format!(
                "this node does not have the current Raft log: make the backup on a voter, such as {leader}"
            ),
            error: Box::new(ControllerError::NoLeader),
        })
    }
}
