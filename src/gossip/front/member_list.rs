//! Complete lists of the live members, the owners of keys among them, and the watch of such lists.

use std::{cmp::Reverse, collections::BTreeMap, convert::Infallible, fmt, ops::Deref, sync::Arc};

use weft_agent::{AgentError, RunningNode};
use weft_protocol::{
    model::{NetworkId, hash_bytes, mix},
    tables::{LABELS, NODES},
    watch::WatchFilter,
};
use weft_transport::{ChangeReader, Stopped};

use crate::{
    Member, MemberState, retries::WatchRetries, runtime::NodeRuntime, watch::NewestSender,
};

/// The live members of the cluster, ordered by name. It assigns keys to them. Clones are cheap.
///
/// [`Node::watch_member_lists`](crate::Node::watch_member_lists) yields such lists, and any members can be collected into one. Each name
/// occurs once: a restarted program replaces its predecessor, also before that one is down. A predecessor that still runs gets the
/// same lists, so compare an owner's `id` with [that of your node](crate::Node::id), not its name.
///
/// ```no_run
/// # async fn example(node: weft_gossip::Node) {
/// let mut lists = node.watch_member_lists();
/// while let Some(members) = lists.next().await {
///     let caches = members.with_label("role", "cache");
///     for owner in caches.owners_across("zone", "user/42", 2) {
///         println!("{} has a copy", owner.name);
///     }
/// }
/// # }
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberList {
    members: Arc<[Member]>,
    /// The hash of each name.
    hashes: Arc<[u64]>,
}

impl MemberList {
    /// Returns the `n` members that are responsible for a key, the first choice first. With fewer members, it returns all.
    ///
    /// The result depends only on the key and the names, so give each node a [name](crate::NodeBuilder::name) that outlasts its restarts.
    /// Nodes with equal lists agree, on all platforms and in all later releases. A new member takes over only its share of the keys, and
    /// only the keys of a failed member move.
    ///
    /// Lists differ for a moment after each change, and for as long as a partition lasts. So this is no lock. To announce that a node has
    /// taken over, use a [claim](crate::Table::claim).
    ///
    /// This is rendezvous hashing. `h` is the first eight bytes of SHA-256 as a big-endian number, and the weight of a member is the first
    /// output of SplitMix64 with the seed `h(name) + h(key)` modulo 2⁶⁴. The greatest weight wins, and then the smaller name.
    pub fn owners(&self, key: impl AsRef<[u8]>, n: usize) -> Vec<&Member> {
        self.ranked(key.as_ref(), n)
    }

    /// As [`Self::owners`], with the same first choice, but spread over the values of a label such as `zone`. A zone gets a second owner
    /// only if each zone has one, and so on. The members without the label count as one zone.
    pub fn owners_across(&self, label: &str, key: impl AsRef<[u8]>, n: usize) -> Vec<&Member> {
        let mut ranked = self.ranked(key.as_ref(), usize::MAX);
        let mut chosen = BTreeMap::new();
        let mut rounds = Vec::from_iter(ranked.drain(..).map(|member| {
            let round = chosen.entry(member.labels.get(label)).or_insert(0_usize);
            *round += 1;
            (*round, member)
        }));
        rounds.sort_by_key(|(round, _)| *round);
        ranked.extend(rounds.into_iter().take(n).map(|(_, member)| member));
        ranked
    }

    /// Returns the members that have a label with this value.
    #[must_use]
    pub fn with_label(&self, key: &str, value: &str) -> Self {
        let has_label =
            |member: &&Member| member.labels.get(key).is_some_and(|found| found == value);
        self.iter().filter(has_label).cloned().collect()
    }

    fn ranked(&self, key: &[u8], n: usize) -> Vec<&Member> {
        let key = hash_bytes(key);
        let weights = self
            .hashes
            .iter()
            .map(|name| Reverse(mix(name.wrapping_add(key))));
        let mut ranked = Vec::from_iter(weights.zip(0..));
        if n < ranked.len() {
            ranked.select_nth_unstable(n);
            ranked.truncate(n);
        }
        ranked.sort_unstable();
        ranked
            .into_iter()
            .map(|(_, at)| &self.members[at])
            .collect()
    }
}

/// Omits the members that are not alive.
impl FromIterator<Member> for MemberList {
    fn from_iter<I: IntoIterator<Item = Member>>(members: I) -> Self {
        let mut members = Vec::from_iter(members);
        members.retain(|member| member.state == MemberState::Alive);
        members.sort_by(|a, b| (&a.name, b.named_at, b.id).cmp(&(&b.name, a.named_at, a.id)));
        members.dedup_by(|a, b| a.name == b.name);
        Self {
            hashes: members
                .iter()
                .map(|member| hash_bytes(member.name.as_bytes()))
                .collect(),
            members: members.into(),
        }
    }
}

impl Deref for MemberList {
    type Target = [Member];

    fn deref(&self) -> &[Member] {
        &self.members
    }
}

impl<'a> IntoIterator for &'a MemberList {
    type Item = &'a Member;
    type IntoIter = std::slice::Iter<'a, Member>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl fmt::Debug for MemberList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.members.fmt(f)
    }
}

/// Feeds a watch, also across restarts of the node.
pub(crate) async fn follow(runtime: NodeRuntime, sender: NewestSender<MemberList>) {
    let mut sent = MemberList::default();
    let mut retries = WatchRetries::new("the member lists".to_owned());
    loop {
        let node = runtime.until_running().await;
        let Err(error) = follow_start(&node, &mut retries, |list| {
            if list != sent {
                sent = list.clone();
                sender.send(list);
            }
        })
        .await;
        retries.wait(&runtime, node, &error).await;
    }
}

/// Lists the members after each change. The changes that occur meanwhile share the next list.
async fn follow_start(
    node: &RunningNode,
    retries: &mut WatchRetries,
    mut report: impl FnMut(MemberList),
) -> Result<Infallible, AgentError> {
    let handle = &node.agent.handle;
    node.agent
        .readiness
        .require(NetworkId::CLUSTER, NetworkId::BUILT_IN_NAME)
        .await?;
    retries.reset();
    let mut transitions = handle.transitions_changed();
    loop {
        transitions.mark_unchanged();
        let revision = *handle.revision().borrow();
        let published = handle.published_members().await?;
        // A node that is leaving has no keys to assign.
        if published
            .iter()
            .any(|(view, ..)| view.ours && view.state.is_alive())
        {
            let members = published
                .into_iter()
                .map(|(view, name, labels, named_at)| Member {
                    named_at: Some(named_at),
                    ..Member::of(&view, Some(name), &labels)
                });
            report(members.collect());
        }
        let until_changed = async |filter: WatchFilter| {
            let mut changes = ChangeReader::new(handle.clone(), filter, revision);
            while changes
                .next()
                .await?
                .is_ok_and(|read| read.batch.changes.is_empty())
            {}
            Ok::<_, Stopped>(())
        };
        tokio::select! {
            biased;
            changed = transitions.changed() => changed.or(Err(Stopped))?,
            changed = until_changed(NODES.filter()) => changed?,
            changed = until_changed(LABELS.filter()) => changed?,
        }
    }
}
