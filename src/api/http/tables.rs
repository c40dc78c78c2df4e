//! Routes for table entries: reads, writes, watches, and the wait for their replication.

use std::time::Duration;

use axum::{Json, extract::State, http::HeaderMap, response::NoContent};
use schemars::JsonSchema;
use serde::Deserialize;
use weft_core::model::{Key, TableEntry, TableName, Value};

use super::{
    error::{Code, Failure},
    extract::{Body, PathParams, QueryString},
    responses::Events,
    route_table::Routes,
    routes::{Api, JsonResult, last_seen, limit, slot},
    stream,
    types::{
        AppliedOn, Blob, Encoding, Entry, KeyQuery, PutEntry, PutMode, Table, WaitQuery,
        WatchEvent, WatchQuery,
    },
    views,
};

/// Path of an entry. Its key is in the query.
const ENTRY: &str = "/networks/{network}/tables/{table}/entries";
/// How long a request waits for other nodes by default.
const WAIT_DEFAULT: Duration = Duration::from_secs(10);

#[derive(Deserialize, JsonSchema)]
struct PrefixQuery {
    /// Only keys with this prefix.
    #[serde(default)]
    prefix: String,
    /// Encoding of the prefix.
    #[serde(default)]
    encoding: Encoding,
}

#[derive(Deserialize, JsonSchema)]
struct PutQuery {
    #[serde(flatten)]
    key: KeyQuery,
    /// Condition for the write, in addition to that of the body.
    #[serde(default)]
    mode: PutMode,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct AppliedQuery {
    /// Maximum waiting time in milliseconds.
    wait_ms: Option<u64>,
    /// Fail unless at least this many other nodes confirm the changes in that time.
    #[serde(default)]
    min_nodes: usize,
}

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/watch", watch, "Watch entries")
        .post("/networks/{network}/applied", applied, "Wait until applied")
        .get("/networks/{network}/tables", tables, "List tables")
        .get(
            "/networks/{network}/tables/{table}",
            entries,
            "List entries",
        )
        .get(ENTRY, entry_get, "Get entry")
        .put(ENTRY, entry_put, "Put entry")
        .delete(ENTRY, entry_remove, "Remove entry")
}

async fn watch(
    State(api): State<Api>,
    headers: HeaderMap,
    QueryString(query): QueryString<WatchQuery>,
) -> Result<Events<WatchEvent>, Failure> {
    let slot = slot(&api)?;
    let prefix = bytes(query.prefix.as_deref().unwrap_or_default(), query.encoding)?;
    let from = last_seen(&headers).or(query.from);
    let watcher = api
        .controller
        .tables
        .watch(&query.network, query.table, prefix.0.to_vec(), from)
        .await?;
    let events = stream::events(watcher, from, slot, api.stop);
    Ok(Events::new(events))
}

async fn applied(
    State(api): State<Api>,
    PathParams(network): PathParams<String>,
    QueryString(query): QueryString<AppliedQuery>,
) -> JsonResult<AppliedOn> {
    let AppliedQuery { wait_ms, min_nodes } = query;
    let limit = limit(WaitQuery { wait_ms })?.unwrap_or(WAIT_DEFAULT);
    let tables = &api.controller.tables;
    let (applied, confirmed) = tables.applied(&network, limit, min_nodes).await?;
    if confirmed < min_nodes && !weft_dataplane::defects::is_active("ignore-min-nodes") {
        let message = format!(
            "after {limit:?} only {confirmed} of the required {min_nodes} other nodes have confirmed the changes of this node, which are not undone; `weft members` shows which nodes are alive"
        );
        return Err(Failure::new(Code::TimedOut, message));
    }
    let confirmed = Some(confirmed);
    Ok(Json(AppliedOn { applied, confirmed }))
}

async fn tables(
    State(api): State<Api>,
    PathParams(network): PathParams<String>,
) -> JsonResult<Vec<Table>> {
    Ok(Json(api.controller.tables.list(&network).await?))
}

async fn entries(
    State(api): State<Api>,
    PathParams((network, table)): PathParams<(String, TableName)>,
    QueryString(query): QueryString<PrefixQuery>,
) -> JsonResult<Vec<Entry>> {
    let prefix = bytes(&query.prefix, query.encoding)?;
    let mut entries = api.controller.tables.entries(&network, table).await?;
    entries.retain(|entry| entry.key.as_bytes().starts_with(&prefix.0));
    Ok(Json(entries.into_iter().map(views::entry).collect()))
}

async fn entry_get(
    State(api): State<Api>,
    PathParams((network, table)): PathParams<(String, TableName)>,
    QueryString(query): QueryString<KeyQuery>,
) -> JsonResult<Entry> {
    let entry = api
        .controller
        .tables
        .get(&network, table, key(&query)?)
        .await?;
    Ok(Json(views::entry(entry)))
}

async fn entry_put(
    State(api): State<Api>,
    PathParams((network, table)): PathParams<(String, TableName)>,
    QueryString(query): QueryString<PutQuery>,
    Body(requested): Body<PutEntry>,
) -> Result<NoContent, Failure> {
    let mode = match (query.mode, requested.mode) {
        (PutMode::Upsert, mode) | (mode, PutMode::Upsert) => mode,
        (of_query, of_body) if of_query == of_body => of_body,
        _ => {
            let message = "the query and the body have different modes; remove one of them";
            return Err(Failure::new(Code::BadRequest, message));
        }
    };
    let entry = TableEntry {
        table,
        key: key(&query.key)?,
        value: Value::new(requested.value.0)?,
    };
    api.controller.tables.put(&network, entry, mode).await?;
    Ok(NoContent)
}

async fn entry_remove(
    State(api): State<Api>,
    PathParams((network, table)): PathParams<(String, TableName)>,
    QueryString(query): QueryString<KeyQuery>,
) -> Result<NoContent, Failure> {
    let key = key(&query)?;
    api.controller.tables.remove(&network, table, key).await?;
    Ok(NoContent)
}

fn key(query: &KeyQuery) -> Result<Key, Failure> {
    Ok(Key::new(bytes(&query.key, query.encoding)?.0)?)
}

fn bytes(text: &str, encoding: Encoding) -> Result<Blob, Failure> {
    Blob::parse(text, encoding).map_err(|error| Failure::new(Code::BadRequest, error.to_string()))
}
