//! The search for members in a cluster with a shared secret. It is the only way in which two nodes, or two groups, meet.
//!
//! It asks only addresses that belong to no live member. The first round asks all of them, and reads wait for it: so a table is not
//! empty while a synced member is about to answer. Later, it asks a few addresses at a time, for as long as the node runs.

use std::{
    collections::BTreeSet,
    io,
    net::SocketAddr,
    sync::{Arc, PoisonError},
    time::Duration,
};

use futures_util::{
    StreamExt,
    future::{BoxFuture, join_all, try_join_all},
    stream::FuturesUnordered,
};
use rand::seq::SliceRandom;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_protocol::{
    fault::FaultCode,
    membership::{MemberStatus, MemberUpdate},
    model::{NetworkId, inserted},
    node::{MEMBERS_REQUEST, decode_member_list},
};
use weft_transport::{
    Stopped,
    streams::{AllocatorGuard, Service},
};

use super::{
    KnownMembers, MemberSearch, ask,
    findings::{SeedAnswer, SeedFindings, missing_addresses},
    lookup_seed,
    members::{ANSWER_WITHIN, CONCURRENT_REQUESTS_MAX},
    round::{ASKED_AT_ONCE, ROUND_MAX, RoundGoal, RoundPace, SearchRound},
};
use crate::address::HostPort;

/// How long the start of a node with a shared secret waits for a first member. Reads wait longer.
const CONTACTED_WITHIN: Duration = Duration::from_secs(1);
/// For how long a round repeats failed requests. `docs/reference/guarantees.md` promises that time.
const RETRIED_FOR: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_millis(250);
/// Interval at which a round resolves a name again.
const RESOLVE_EVERY: Duration = Duration::from_secs(1);
/// Interval of the later requests, and the same while no other member is alive.
const ASK_EVERY: Duration = Duration::from_secs(5);
const ASK_ALONE_EVERY: Duration = Duration::from_secs(2);

/// Finds the members at the addresses of the seeds.
pub struct SeedSearch {
    search: MemberSearch,
    store: Arc<dyn KnownMembers>,
    findings: Mutex<SeedFindings>,
    /// Keeps new seeds from arriving between the last check of a round and its end.
    ending: tokio::sync::Mutex<()>,
    /// Cancelled when this node has met a member, or the first round has ended.
    contacted: CancellationToken,
    /// Restarts the node.
    restart: CancellationToken,
}

impl SeedSearch {
    pub fn new(
        search: MemberSearch,
        store: Arc<dyn KnownMembers>,
        restart: CancellationToken,
    ) -> Self {
        Self {
            search,
            store,
            findings: Mutex::default(),
            ending: tokio::sync::Mutex::default(),
            contacted: CancellationToken::new(),
            restart,
        }
    }

    /// Waits briefly for a first member. A node also starts if no seed answers.
    pub async fn until_contacted(&self) {
        let _alone = timeout(CONTACTED_WITHIN, self.contacted.cancelled()).await;
    }

    /// Replaces the seeds. If the node had none, and has met no member, its reads wait for a round again.
    pub async fn set_seeds(&self, seeds: Vec<HostPort>) -> Result<(), Stopped> {
        let _ending = self.ending.lock().await;
        let is_first = self.search.seeds.borrow().is_empty() && !seeds.is_empty();
        if is_first {
            self.search.handle.begin_search().await?;
        }
        self.search
            .seeds
            .send_if_modified(|known| std::mem::replace(known, seeds) != *known);
        Ok(())
    }

    /// Asks each seed that is no member, and returns those that have not answered.
    pub async fn silent_seeds(&self) -> Result<Vec<String>, Stopped> {
        let seeds = self.search.seeds.borrow().clone();
        let round = SearchRound::new(RoundGoal::Answers);
        let silent = self.ask_all(&round, &seeds).await?;
        self.report().await?;
        Ok(silent)
    }

    /// Runs until the node stops.
    pub async fn run(&self) -> Result<(), Stopped> {
        let mut seeds = self.search.seeds.subscribe();
        let mut remembered = self.remembered().await;
        loop {
            let mut asked = seeds.borrow_and_update().clone();
            let had_seeds = !asked.is_empty();
            self.findings().resolved.clear();
            asked.extend(remembered.drain(..).map(HostPort::from));
            self.search_entries(asked).await?;
            let ending = self.ending.lock().await;
            if had_seeds || seeds.borrow().is_empty() {
                self.search.handle.end_search().await?;
            }
            drop(ending);
            self.report().await?;
            self.contacted.cancel();
            self.ask_until_changed(&mut seeds).await?;
        }
    }

    /// Runs rounds until this node has met a member, or has asked each address. Otherwise its reads would deny the entries there.
    async fn search_entries(&self, mut seeds: Vec<HostPort>) -> Result<(), Stopped> {
        loop {
            let round = SearchRound::new(RoundGoal::Entries);
            self.ask_all(&round, &seeds).await?;
            seeds = round.unasked().into_iter().map(HostPort::from).collect();
            if seeds.is_empty() || !self.is_alone().await? {
                return Ok(());
            }
        }
    }

    /// Asks all addresses of some seeds. Returns the silent ones, and the names without an answer of the name server.
    async fn ask_all(
        &self,
        round: &SearchRound,
        seeds: &[HostPort],
    ) -> Result<Vec<String>, Stopped> {
        let mut seeds = Vec::from_iter(seeds);
        seeds.shuffle(&mut self.search.host.entropy());
        let silent = try_join_all(Vec::from_iter(
            seeds.into_iter().map(|seed| self.ask_seed(round, seed)),
        ))
        .await?;
        Ok(silent.into_iter().flatten().collect())
    }

    /// Asks the addresses of a seed. While some are pending, it resolves the name again, because its first answer may be stale.
    fn ask_seed<'a>(
        &'a self,
        round: &'a SearchRound,
        seed: &'a HostPort,
    ) -> BoxFuture<'a, Result<Vec<String>, Stopped>> {
        Box::pin(async move {
            let mut addresses = loop {
                let found = timeout_at(round.deadline(), self.lookup(seed)).await;
                let error = match found.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                    Ok(addresses) => break addresses,
                    Err(error) => error,
                };
                self.record_addresses(seed, &[]);
                let answer = if error.kind() == io::ErrorKind::NotFound {
                    SeedAnswer::Refused
                } else {
                    SeedAnswer::Silent
                };
                if !self.is_retried(round, answer).await? {
                    return Ok(Vec::from_iter(
                        (answer == SeedAnswer::Silent).then(|| format!("{seed} ({error})")),
                    ));
                }
                sleep(RETRY_AFTER).await;
            };
            let resolve_again = || {
                Box::pin(async {
                    sleep(RESOLVE_EVERY).await;
                    if !self.is_retried(round, SeedAnswer::Refused).await? {
                        return std::future::pending().await;
                    }
                    Ok(self.lookup(seed).await.unwrap_or_default())
                })
            };
            let mut resolved = resolve_again();
            let mut requests = FuturesUnordered::new();
            let mut silent = Vec::new();
            loop {
                self.record_addresses(seed, &addresses);
                addresses.retain(|address| !self.search.advertised.reaches_this_node(*address));
                addresses.shuffle(&mut self.search.host.entropy());
                for address in std::mem::take(&mut addresses) {
                    requests.extend(
                        round
                            .turn_of(address)
                            .map(|turn| self.ask_in_round(round, address, turn)),
                    );
                }
                tokio::select! {
                    biased;
                    answer = requests.next() => match answer {
                        Some(answer) => silent.extend(answer?.map(|address| address.to_string())),
                        None => return Ok(silent),
                    },
                    found = &mut resolved => {
                        addresses = found?;
                        resolved = resolve_again();
                    }
                }
            }
        })
    }

    fn record_addresses(&self, seed: &HostPort, addresses: &[SocketAddr]) {
        // The first round also asks the former addresses of members.
        if self.search.seeds.borrow().contains(seed) {
            self.findings()
                .resolved
                .entry(seed.to_string())
                .or_default()
                .extend(addresses);
        }
    }

    /// Returns the address if it stays silent.
    async fn ask_in_round(
        &self,
        round: &SearchRound,
        address: SocketAddr,
        turn: Instant,
    ) -> Result<Option<SocketAddr>, Stopped> {
        sleep_until(turn).await;
        // A lost SYN is repeated sooner on a new connection. A slow member then has the rest of the round.
        let mut limit = ANSWER_WITHIN;
        loop {
            match timeout_at(round.deadline(), self.wait_in_queue(round, address)).await {
                Ok(Ok(true)) => {}
                Ok(result) => return result.map(|_is_member| None),
                Err(_elapsed) => return Ok(Some(address)),
            }
            let request = async {
                let request = round.begin_request().await;
                // A later request may have no time for its answer.
                if round.begun.elapsed() <= RETRIED_FOR {
                    round.mark_asked(address);
                }
                self.ask(address, limit, &|| request.mark_connected()).await
            };
            let asked = timeout_at(round.deadline(), request).await;
            let answer = asked.unwrap_or(Ok(SeedAnswer::Silent))?;
            if !self.is_retried(round, answer).await? {
                return Ok((answer == SeedAnswer::Silent).then_some(address));
            }
            limit = ROUND_MAX;
            sleep(RETRY_AFTER).await;
        }
    }

    /// Waits until an address may be asked. Returns `false` if it belongs to a live member by then.
    async fn wait_in_queue(
        &self,
        round: &SearchRound,
        address: SocketAddr,
    ) -> Result<bool, Stopped> {
        let handle = &self.search.handle;
        let mut first = round.until_first().await;
        if handle.has_live_member_at(address).await? {
            return Ok(false);
        }
        // Each of these nodes asks other addresses, so together they still find every member.
        let pace = if round.goal == RoundGoal::Entries && handle.has_start_burst().await? {
            RoundPace::InBurst
        } else if handle.slowdown().await? > 1 {
            RoundPace::Overloaded
        } else {
            RoundPace::Normal
        };
        first.until_due(pace).await;
        Ok(!handle.has_live_member_at(address).await?)
    }

    async fn is_retried(&self, round: &SearchRound, answer: SeedAnswer) -> Result<bool, Stopped> {
        if round.begun.elapsed() > RETRIED_FOR {
            return Ok(false);
        }
        match (round.goal, answer) {
            (RoundGoal::Answers, SeedAnswer::Silent) => Ok(true),
            (RoundGoal::Entries, SeedAnswer::Silent | SeedAnswer::Refused) => {
                Ok(!self.search.handle.is_complete(NetworkId::BUILT_IN).await?)
            }
            _ => Ok(false),
        }
    }

    /// Asks the addresses that have waited longest, at an interval.
    async fn ask_until_changed(
        &self,
        seeds: &mut watch::Receiver<Vec<HostPort>>,
    ) -> Result<(), Stopped> {
        let mut members = self.search.handle.members_changed();
        let mut duplicates = self.search.handle.duplicates();
        duplicates.mark_unchanged();
        let mut last = Instant::now();
        let mut received = self.search.handle.datagrams_received();
        loop {
            let is_alone = self.is_alone().await?;
            tokio::select! {
                biased;
                _changed = seeds.changed() => return Ok(()),
                () = sleep_until(last + if is_alone { ASK_ALONE_EVERY } else { ASK_EVERY }) => {
                    last = Instant::now();
                    self.ask_next(is_alone).await?;
                    let before = std::mem::replace(&mut received, self.search.handle.datagrams_received());
                    if before == received {
                        self.check_own_id().await?;
                    }
                }
                Ok(()) = members.changed(), if is_alone => {}
                Ok(()) = duplicates.changed() => {
                    if let Some(address) = *duplicates.borrow() {
                        self.handle_duplicate(address, true);
                    }
                }
            }
            self.report().await?;
        }
    }

    fn ask_next(&self, is_alone: bool) -> BoxFuture<'_, Result<(), Stopped>> {
        Box::pin(async move {
            let seeds = self.search.seeds.borrow().clone();
            let found = join_all(seeds.iter().map(|seed| self.lookup(seed))).await;
            let resolved = seeds
                .iter()
                .zip(found)
                .map(|(seed, found)| (seed.to_string(), found.into_iter().flatten().collect()));
            self.findings().resolved = inserted(resolved);
            let mut addresses: BTreeSet<SocketAddr> = self
                .findings()
                .resolved
                .values()
                .flatten()
                .copied()
                .collect();
            if is_alone {
                addresses.extend(self.remembered().await);
            }
            if !addresses.is_empty() {
                for (_, address) in self.search.handle.live_members().await? {
                    addresses.remove(&address);
                }
            }
            addresses.retain(|address| !self.search.advertised.reaches_this_node(*address));
            self.findings()
                .answers
                .retain(|address, _| addresses.contains(address));
            let mut addresses = Vec::from_iter(addresses);
            addresses.shuffle(&mut self.search.host.entropy());
            addresses.sort_by_cached_key(|address| {
                self.findings().answers.get(address).map(|(_, at)| *at)
            });
            // A node that is alone shows no entry of the others, so it does not spare its requests.
            addresses.truncate(if is_alone {
                CONCURRENT_REQUESTS_MAX
            } else {
                ASKED_AT_ONCE
            });
            // Both groups report each other only while these requests continue.
            let guard = self.search.dialer.tls().allocator_guard();
            for (_, address) in guard.into_iter().flat_map(AllocatorGuard::others) {
                if address.port() != 0 && !addresses.contains(&address) {
                    addresses.push(address);
                }
            }
            let requests = addresses
                .into_iter()
                .map(|address| self.ask(address, ANSWER_WITHIN, &|| ()));
            try_join_all(Vec::from_iter(requests)).await.map(drop)
        })
    }

    fn ask<'a>(
        &'a self,
        address: SocketAddr,
        limit: Duration,
        on_connected: &'a (dyn Fn() + Sync),
    ) -> BoxFuture<'a, Result<SeedAnswer, Stopped>> {
        Box::pin(async move {
            self.findings()
                .answers
                .entry(address)
                .or_insert((SeedAnswer::Silent, Instant::now()));
            let session = self
                .search
                .dialer
                .session_at(address, limit, on_connected)
                .await;
            let answer = match session.map(|session| (session.node(), session)) {
                // A load balancer or NAT may lead to this node itself.
                Ok((there, mut session)) if there == self.search.dialer.tls().node() => {
                    let reply = session.call(Service::Sync, MEMBERS_REQUEST, limit).await;
                    if let Ok(Ok(members)) = reply.map(|reply| decode_member_list(&reply)) {
                        self.check_id_in(&members, true).await?;
                    }
                    SeedAnswer::Member
                }
                Ok((there, _)) if self.search.handle.is_alive(there).await? => SeedAnswer::Member,
                Ok((there, session)) => match self.search.members_of(session, limit).await {
                    Ok(list) => {
                        tracing::debug!(%address, "found a member, received its member list");
                        self.check_id_in(&list.members, false).await?;
                        self.search.handle.meet(there, list).await?;
                        self.contacted.cancel();
                        SeedAnswer::Member
                    }
                    Err(error) => SeedAnswer::of(&error),
                },
                Err(error) => SeedAnswer::of(&error),
            };
            self.findings()
                .answers
                .insert(address, (answer, Instant::now()));
            Ok(answer)
        })
    }

    /// Asks a member why this node receives no datagrams. It may still answer on streams, so this node is not alone.
    async fn check_own_id(&self) -> Result<(), Stopped> {
        if let Some((member, address)) = self.search.handle.live_member(0).await?
            && let Ok(reply) = ask(&self.search.dialer, member, address).await
            && let Ok(members) = decode_member_list(&reply)
        {
            self.check_id_in(&members, false).await?;
        }
        Ok(())
    }

    /// Looks for another node with the id of this one. An earlier start is one only in its own list, which shows that it runs.
    async fn check_id_in(
        &self,
        members: &[MemberUpdate],
        is_own_list: bool,
    ) -> Result<(), Stopped> {
        let own = self.search.handle.own_state().await?.identity;
        let mut identities = members.iter().map(|member| member.identity);
        let other = identities.find(|other| other.node == own.node && other.addr != own.addr);
        if let Some(other) = other.filter(|other| is_own_list || other.boot >= own.boot) {
            self.handle_duplicate(other.addr, other.boot >= own.boot);
        }
        Ok(())
    }

    fn handle_duplicate(&self, address: SocketAddr, is_preferred: bool) {
        self.findings().duplicate = Some((address, Instant::now()));
        if is_preferred && self.search.dialer.tls().node().is_ephemeral() {
            tracing::warn!("another node has the id of this one, restarting with a new id");
            match self.store.forget_id() {
                Ok(()) => self.restart.cancel(),
                Err(error) => tracing::warn!(%error, "cannot replace the id of this node"),
            }
        }
    }

    /// Returns some addresses at which this node has last seen members.
    async fn remembered(&self) -> Vec<SocketAddr> {
        // The start has failed if the list cannot be read, and the seeds are asked in any case.
        let mut members = self.store.members().await.unwrap_or_default();
        let own = self.search.dialer.tls().node();
        members.retain(|member| member.identity.node != own && member.state != MemberStatus::Left);
        members.shuffle(&mut self.search.host.entropy());
        members.sort_by_key(|member| !member.state.is_alive());
        members
            .iter()
            .take(CONCURRENT_REQUESTS_MAX)
            .map(|member| member.identity.addr)
            .collect()
    }

    fn lookup<'a>(&'a self, seed: &'a HostPort) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move { lookup_seed(&*self.search.host, seed).await })
    }

    async fn is_alone(&self) -> Result<bool, Stopped> {
        Ok(self.search.handle.live_member(0).await?.is_none())
    }

    async fn report(&self) -> Result<(), Stopped> {
        let is_alone = self.is_alone().await?;
        if !is_alone && self.findings().has_strangers() {
            let live = self.search.handle.live_members().await?;
            let addresses = live.into_iter().map(|(_, address)| address);
            self.findings().ignore_strangers(addresses);
        }
        let faults = self
            .findings()
            .faults(is_alone, self.search.advertised.address.port());
        self.search
            .reachability
            .report_faults_as(FaultCode::Seeds, "seeds", faults);
        Ok(())
    }

    fn findings(&self) -> MutexGuard<'_, SeedFindings> {
        // Each change is a single insert or removal.
        self.findings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks the seeds, and returns those at which no member answers. A node that is alone also asks the addresses that it remembers.
    pub async fn missing_seeds(&self) -> Result<Vec<String>, Stopped> {
        let mut seeds = self.search.seeds.borrow().clone();
        let mut remembered = Vec::new();
        if self.is_alone().await? {
            remembered = self.remembered().await;
        }
        seeds.extend(remembered.iter().copied().map(HostPort::from));
        let round = SearchRound::new(RoundGoal::Answers);
        self.ask_all(&round, &seeds).await?;
        let live = self.search.handle.live_members().await?;
        let findings = self.findings();
        let is_member = |address: &SocketAddr| {
            live.iter().any(|(_, member)| member == address)
                || self.search.advertised.reaches_this_node(*address)
                || findings.is_member_at(*address)
        };
        let mut missing = BTreeSet::from_iter(findings.unresolved());
        let addresses = findings
            .resolved
            .values()
            .flat_map(|addresses| missing_addresses(addresses, is_member));
        remembered.retain(|address| !is_member(address));
        missing.extend(
            addresses
                .chain(remembered)
                .map(|address| address.to_string()),
        );
        Ok(Vec::from_iter(missing))
    }
}
