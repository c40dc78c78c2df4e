//! Finds the container that the engine is starting: a request for an address does not name it.
//!
//! The engine locks a container during its start. Until then, `GET /containers/NAME/json` does not return. So the
//! container is the one with a request that stays open while the engine answers several later requests of the same kind. Unlike a fixed
//! delay, this takes longer on a busy host.
//!
//! Since Docker 25, the same finds the networks that the engine is creating.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::{sleep, timeout};
use weft_core::model::Name;
use weft_plugin::{CallError, Client, PluginAddress};

use super::EngineConfig;

/// Number of later requests, one after the other, that must overtake the request for a locked container.
const OVERTAKING_REQUESTS: usize = 10;
/// Pause before each of them.
const OVERTAKING_PAUSE: Duration = Duration::from_millis(10);
/// Their container. The name is invalid, so it is never locked.
const NO_CONTAINER: &str = "-";
/// Their network. Only these requests lock its name.
const NO_NETWORK: &str = "weft-lock-probe";
/// Their timeout while the engine is not known to run. During its own start, it answers no request.
const ANSWER_MAX: Duration = Duration::from_millis(500);
/// Their timeout while the engine runs.
const BUSY_ANSWER_MAX: Duration = Duration::from_secs(5);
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
            client: Client::new(address, START_MAX),
        }
    }

    /// Returns the last of these containers that the engine is starting. Returns `None` if the engine does not answer.
    pub async fn last_of(&self, containers: &[Name]) -> Option<Name> {
        match self.find(containers, false).await {
            StartingContainer::Found(name) => Some(name),
            StartingContainer::Other | StartingContainer::Unknown => None,
        }
    }

    /// Finds the last of these containers that the engine is starting.
    pub(crate) async fn find(&self, containers: &[Name], is_running: bool) -> StartingContainer {
        let inspect =
            |client: Client, name: String| async move { is_answered(&client, &name).await };
        match self
            .locked(containers, NO_CONTAINER, is_running, inspect)
            .await
        {
            Some(mut locked) => locked
                .pop()
                .map_or(StartingContainer::Other, StartingContainer::Found),
            None => StartingContainer::Unknown,
        }
    }

    /// Returns those of the networks that the engine is creating; `None` if it does not answer.
    pub(crate) async fn find_networks(&self, networks: &[Name]) -> Option<Vec<Name>> {
        let create = |client: Client, name: String| async move {
            // The engine refuses these contradicting settings once it has the lock of the name.
            let request = json!({"Name": name, "ConfigOnly": true, "Internal": true, "ConfigFrom": {"Network": name}});
            let answer = client
                .post::<IgnoredAny>("/networks/create", &request)
                .await;
            matches!(answer, Err(CallError::Failed { .. }))
        };
        self.locked(networks, NO_NETWORK, true, create).await
    }

    /// Returns the names for which a request stays open while those for `unlocked` end. `ask` returns whether the engine has answered.
    async fn locked<F>(
        &self,
        names: &[Name],
        unlocked: &str,
        is_running: bool,
        ask: impl Fn(Client, String) -> F,
    ) -> Option<Vec<Name>>
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let mut waiting: Vec<Name> = names.iter().take(ASKED_MAX).cloned().collect();
        let mut asked = FuturesUnordered::new();
        for name in waiting.clone() {
            let is_answered = ask(self.client.clone(), name.to_string());
            #[expect(
                clippy::disallowed_methods,
                reason = "it ends by itself; the engine logs an error for each connection that is closed early"
            )]
            asked.push(tokio::spawn(
                async move { is_answered.await.then_some(name) },
            ));
        }
        let overtaken =
            Self::overtake(is_running, || ask(self.client.clone(), unlocked.to_owned()));
        tokio::pin!(overtaken);
        while !waiting.is_empty() {
            tokio::select! {
                biased;
                Some(Ok(answered)) = asked.next() => {
                    let answered = answered?;
                    waiting.retain(|name| *name != answered);
                }
                is_answering = &mut overtaken => return is_answering.then_some(waiting),
            }
        }
        Some(waiting)
    }

    /// Sends the later requests. Returns whether the engine has answered all of them.
    async fn overtake<F: Future<Output = bool>>(is_running: bool, ask: impl Fn() -> F) -> bool {
        let limit = if is_running {
            BUSY_ANSWER_MAX
        } else {
            ANSWER_MAX
        };
        for _ in 0..OVERTAKING_REQUESTS {
            sleep(OVERTAKING_PAUSE).await;
            if timeout(limit, ask()).await != Ok(true) {
                return false;
            }
        }
        true
    }
}

/// Inspects a container. An error of the engine is an answer too: the container is not locked.
async fn is_answered(client: &Client, container: &str) -> bool {
    let path = format!("/containers/{container}/json");
    let answer = client.get::<IgnoredAny>(&path).await;
    matches!(
        answer,
        Ok(_) | Err(CallError::Failed { .. } | CallError::TooLarge { .. })
    )
}

#[cfg(test)]
mod tests {
    use std::future::{IntoFuture, pending};

    use axum::{
        Router,
        http::StatusCode,
        routing::{get, post},
    };
    use tokio::{net::UnixListener, sync::watch, task::JoinSet};

    use super::*;

    #[tokio::test]
    async fn locked_container_is_being_started() {
        let place = tempfile::tempdir().unwrap();
        let config = EngineConfig {
            socket: place.path().join("docker.sock"),
            driver: "weft".to_owned(),
        };
        let engine = Router::new()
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
    async fn slow_answer_of_a_busy_engine_is_not_mistaken_for_a_lock() {
        let place = tempfile::tempdir().unwrap();
        let config = EngineConfig {
            socket: place.path().join("docker.sock"),
            driver: "weft".to_owned(),
        };
        // The stopped container is inspected after two other requests, each of which takes longer than all pauses.
        let (answers, answered) = watch::channel(0);
        let other = move || async move {
            sleep(Duration::from_millis(150)).await;
            answers.send_modify(|count| *count += 1);
            "{}"
        };
        let stopped = move || {
            let mut answered = answered.clone();
            async move {
                answered.wait_for(|count| *count >= 2).await.unwrap();
                "{}"
            }
        };
        let engine = Router::new()
            .route("/containers/locked/json", get(pending::<String>))
            .route("/containers/stopped/json", get(stopped))
            .fallback(other);
        let listener = UnixListener::bind(&config.socket).unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(axum::serve(listener, engine).into_future());

        let found = StartingContainers::new(&config)
            .find(&names(&["locked", "stopped"]), true)
            .await;

        assert_eq!(
            found,
            StartingContainer::Found(Name::new("locked").unwrap())
        );
    }

    #[tokio::test]
    async fn slow_creation_is_not_mistaken_for_a_locked_network() {
        let place = tempfile::tempdir().unwrap();
        let config = EngineConfig {
            socket: place.path().join("docker.sock"),
            driver: "weft".to_owned(),
        };
        // Inspections are fast. The request for the free name is refused after two other creations.
        let answers = watch::Sender::new(0);
        let create = move |body: String| async move {
            if body.contains("locked") {
                pending::<()>().await;
            } else if body.contains("free") {
                let mut answered = answers.subscribe();
                answered.wait_for(|count| *count >= 2).await.unwrap();
            } else {
                answers.send_modify(|count| *count += 1);
            }
            (StatusCode::BAD_REQUEST, r#"{"message": "refused"}"#)
        };
        let engine = Router::new().route("/networks/create", post(create));
        let listener = UnixListener::bind(&config.socket).unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(axum::serve(listener, engine).into_future());

        let found = StartingContainers::new(&config)
            .find_networks(&names(&["locked", "free"]))
            .await;

        assert_eq!(found, Some(names(&["locked"])));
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
