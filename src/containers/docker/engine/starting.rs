//! Finds the container that the engine is starting: a request for an address does not name it.
//!
//! The engine locks a container during its start. Until then, `GET /containers/NAME/json` does not return.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use serde::de::IgnoredAny;
use tokio::time::{sleep, timeout};

use super::EngineConfig;
use crate::{
    core::model::Name,
    plugin::{CallError, Client, PluginAddress},
};

/// How much longer than `GET /version` a request for a container may take that is not locked.
const GRACE: Duration = Duration::from_millis(100);
/// Timeout of `GET /version`. During its own start, the engine answers no request.
const ANSWER_MAX: Duration = Duration::from_millis(500);
/// Maximum time for the start of a container.
const START_MAX: Duration = Duration::from_secs(120);
/// Number of containers that are checked at once. Further ones are ignored.
const ASKED_MAX: usize = 72;

/// The result of a search for the container that is being started.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StartingContainer {
    /// One of the given containers.
    Found(Name),
    /// None of them.
    Other,
    /// The engine does not answer.
    Unknown,
}

/// A client for this check.
#[derive(Clone, Debug)]
pub struct StartingContainers {
    client: Client,
}

impl StartingContainers {
    /// Creates a client. It does not connect yet.
    pub fn new(config: &EngineConfig) -> Self {
        // Timeouts are expected here. They must not open the circuit breaker of the client that follows the engine.
        let address = PluginAddress::Unix(config.socket.clone());
        Self {
            client: Client::new(address, 2 * ANSWER_MAX),
        }
    }

    /// Returns the last of these containers that the engine is starting. Returns `None` if the engine does not answer.
    pub async fn last_of(&self, containers: &[Name]) -> Option<Name> {
        match self.find(containers).await {
            StartingContainer::Found(name) => Some(name),
            StartingContainer::Other | StartingContainer::Unknown => None,
        }
    }

    /// Finds the last of these containers that the engine is starting.
    pub(crate) async fn find(&self, containers: &[Name]) -> StartingContainer {
        let mut waiting: Vec<Name> = containers.iter().take(ASKED_MAX).cloned().collect();
        if waiting.is_empty() {
            return StartingContainer::Other;
        }
        let asked = waiting.clone().into_iter().map(|name| {
            let client = self.client.within(START_MAX);
            #[expect(
                clippy::disallowed_methods,
                reason = "it ends by itself; the engine logs an error for each connection that is closed early"
            )]
            tokio::spawn(async move {
                let path = format!("/containers/{name}/json");
                // An error of the engine is an answer too: the container is not locked.
                let answer = client.get::<IgnoredAny>(&path).await;
                matches!(answer, Ok(_) | Err(CallError::Failed { .. })).then_some(name)
            })
        });
        let mut asked: FuturesUnordered<_> = asked.collect();
        let grace = async {
            let version = self.client.get::<IgnoredAny>("/version");
            let answered = timeout(ANSWER_MAX, version).await;
            sleep(GRACE).await;
            matches!(answered, Ok(Ok(_)))
        };
        tokio::pin!(grace);
        loop {
            tokio::select! {
                biased;
                Some(Ok(answered)) = asked.next() => match answered {
                    Some(answered) => waiting.retain(|name| *name != answered),
                    None => return StartingContainer::Unknown,
                },
                is_answering = &mut grace => {
                    let found = waiting.pop().filter(|_| is_answering);
                    return found.map_or(StartingContainer::Unknown, StartingContainer::Found);
                }
            }
            if waiting.is_empty() {
                return StartingContainer::Other;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{IntoFuture, pending};

    use axum::{Router, routing::get};
    use tokio::{net::UnixListener, task::JoinSet};

    use super::*;

    #[tokio::test]
    async fn locked_container_is_being_started() {
        let place = tempfile::tempdir().unwrap();
        let config = EngineConfig {
            socket: place.path().join("docker.sock"),
            driver: "weft".to_owned(),
        };
        let engine = Router::new()
            .route("/version", get(async || "{}"))
            .route("/containers/stopped/json", get(async || "{}"))
            .route("/containers/first/json", get(pending::<String>))
            .route("/containers/second/json", get(pending::<String>));
        let listener = UnixListener::bind(&config.socket).unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(axum::serve(listener, engine).into_future());
        let starting = StartingContainers::new(&config);

        let found = starting
            .last_of(&names(&["second", "stopped", "first", "removed"]))
            .await;
        let none = starting.last_of(&names(&["stopped", "removed"])).await;

        assert_eq!(found, Some(Name::new("first").unwrap()));
        assert_eq!(none, None);
    }

    #[tokio::test]
    async fn engine_without_answers_is_not_mistaken_for_locked_containers() {
        let place = tempfile::tempdir().unwrap();
        let config = EngineConfig {
            socket: place.path().join("docker.sock"),
            driver: "weft".to_owned(),
        };
        let _listener = UnixListener::bind(&config.socket).unwrap();

        let found = StartingContainers::new(&config)
            .last_of(&names(&["web"]))
            .await;

        assert_eq!(found, None);
    }

    fn names(names: &[&str]) -> Vec<Name> {
        names.iter().map(|name| Name::new(name).unwrap()).collect()
    }
}
