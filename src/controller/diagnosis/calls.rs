//! The questions of a diagnosis between members. They are JSON, so that versions can add fields.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    controller::{
        Controller, ControllerError, NamedMember, status::VERSION, trust::requests::TrustRequest,
    },
    core::{
        diagnosis::{cluster::SilentMember, replicas::TableId, trace::EndQuery},
        model::{Name, NodeId},
        overlay::ProbeDepth,
        wire::codec,
    },
    runtime::streams::{Service, StreamError},
};

/// Time limit for an answer, which may need two measurements of a tunnel. Overload extends it.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Maximum number of nodes that are asked at the same time. The others are asked afterwards.
const CALLS_MAX: usize = 64;

/// A question.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum DiagnosisQuery {
    /// The findings of the node, after a measurement of this many tunnels.
    Report { tunnels: usize, depth: ProbeDepth },
    /// The facts of one end of a connection.
    PathEnd(Box<EndQuery>),
    /// The summary of the replica and of the kernel.
    Replica,
    /// The hashes of the entries of a table.
    Entries(TableId),
    /// The recent changes with their arrival times.
    Arrivals,
}

/// An admitted member.
pub(super) struct AskedMember {
    pub(super) name: Name,
    /// `None` if the failure detector has forgotten it.
    pub(super) listed: Option<NamedMember>,
}

pub(super) type AskedMembers = BTreeMap<NodeId, AskedMember>;

impl AskedMember {
    pub(super) fn is_alive(&self) -> bool {
        (self.listed.as_ref()).is_some_and(|it| it.member.state.is_alive())
    }
}

impl Controller {
    pub(super) async fn asked_members(&self) -> Result<AskedMembers, ControllerError> {
        let names = self.context.admitted_names().await?.into_iter();
        let mut all: AskedMembers = names
            .map(|(node, name)| (node, AskedMember { name, listed: None }))
            .collect();
        for listed in self.members.list().await? {
            // A node that is cut off may not have the list of admitted members.
            if let Some(name) = listed
                .name
                .clone()
                .filter(|_| listed.member.state.is_alive())
            {
                (all.entry(listed.member.node)).or_insert(AskedMember { name, listed: None });
            }
            if let Some(asked) = all.get_mut(&listed.member.node) {
                asked.listed = Some(listed);
            }
        }
        Ok(all)
    }

    /// Calls `ask` for each member. Returns the answers, and the members without one.
    pub(super) async fn ask_all<'a, T: Send>(
        members: &'a AskedMembers,
        ask: impl Fn(&'a AskedMember) -> BoxFuture<'a, Result<T, String>>,
    ) -> (BTreeMap<NodeId, T>, Vec<SilentMember>) {
        let calls = members
            .iter()
            .map(|(node, member)| ask(member).map(|it| (*node, it)));
        let calls: Vec<_> = calls.collect();
        let mut calls = stream::iter(calls).buffer_unordered(CALLS_MAX);
        let (mut answers, mut silent) = (BTreeMap::new(), Vec::new());
        while let Some((node, answer)) = calls.next().await {
            match answer {
                Ok(answer) => drop(answers.insert(node, answer)),
                Err(reason) => silent.extend(members.get(&node).map(|member| SilentMember {
                    node,
                    name: member.name.clone(),
                    reason,
                })),
            }
        }
        silent.sort_by(|one, other| one.name.cmp(&other.name));
        (answers, silent)
    }

    /// Asks a member, which may be this node. The error continues a sentence about the member.
    pub(super) fn ask<'a, T: DeserializeOwned>(
        &'a self,
        member: &'a AskedMember,
        query: &DiagnosisQuery,
    ) -> BoxFuture<'a, Result<T, String>> {
        let query = serde_json::to_vec(query).expect("these types have string keys");
        Box::pin(async move {
            let answer = self.call_member(member, query).await?;
            serde_json::from_slice(&answer)
                .map_err(|error| format!("its answer is invalid: {error}"))
        })
    }

    async fn call_member(&self, asked: &AskedMember, query: Vec<u8>) -> Result<Vec<u8>, String> {
        let listed = match &asked.listed {
            Some(listed) if listed.member.ours => return self.answer_diagnosis(&query).await,
            Some(listed) if listed.member.state.is_alive() => listed,
            Some(listed) if listed.away.is_some() => {
                return Err("its daemon is away, while its containers run".to_owned());
            }
            Some(_) | None => return Err("it is down".to_owned()),
        };
        let (member, request) = (
            &listed.member,
            codec::encode(&TrustRequest::Diagnose(query)),
        );
        let limit = ANSWER_WITHIN * self.parts.handle.slowdown().await.unwrap_or(1);
        let dialer = &self.parts.dialer;
        let answer = dialer.call(
            member.node,
            member.addr,
            Service::Keys,
            request.into(),
            limit,
        );
        match (answer.await, &listed.version) {
            (Ok(answer), _) => Ok(answer.into()),
            (Err(StreamError::Refused(_)), Some(version)) if version != VERSION => {
                Err(format!("it runs weft {version}, which cannot answer"))
            }
            (Err(error), _) => Err(error.to_string()),
        }
    }

    /// Answers a question of a member.
    pub(in crate::controller) fn answer_diagnosis<'a>(
        &'a self,
        query: &'a [u8],
    ) -> BoxFuture<'a, Result<Vec<u8>, String>> {
        fn encode(answer: Result<impl Serialize, ControllerError>) -> Result<Vec<u8>, String> {
            let answer = answer.map_err(|error| error.to_string())?;
            serde_json::to_vec(&answer).map_err(|error| error.to_string())
        }
        Box::pin(async move {
            match serde_json::from_slice(query).map_err(|error| error.to_string())? {
                DiagnosisQuery::Report { tunnels, depth } => {
                    encode(self.report(tunnels, depth).await)
                }
                DiagnosisQuery::PathEnd(query) => encode(self.inspect_end(&query).await),
                DiagnosisQuery::Replica => encode(self.summarise_replica().await),
                DiagnosisQuery::Entries(table) => encode(self.hash_entries(table).await),
                DiagnosisQuery::Arrivals => encode(Ok(self.own_arrivals().await)),
            }
        })
    }
}
