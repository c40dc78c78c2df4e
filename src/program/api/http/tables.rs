//! Routes for table entries: reads, writes, watches, and the wait for their replication.

use std::{num::NonZeroUsize, sync::Arc, time::Duration};

use axum::{
    Json,
    extract::{FromRef, State},
    http::HeaderMap,
    response::NoContent,
};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use weft_agent::tables::{KeyRange, PutOptions, Tables};
use weft_cluster::{Code, Failure};
use weft_core::model::{Key, TableName, Value};

use super::{
    extract::{Body, PathParams, QueryString},
    responses::{Events, LargeJson},
    route_table::Routes,
    routes::{Api, JsonResult, last_seen, limit, slot},
    stream,
    types::{
        AppliedOn, Blob, Encoding, Entry, KeyQuery, PutEntries, PutMode, Table, WaitQuery,
        WatchEvent,
    },
    views,
};

/// Path of an entry. Its key is in the query.
const ENTRY: &str = "/networks/{network}/tables/{table}/entries";
/// How long a request waits for other nodes by default.
const WAIT_DEFAULT: Duration = Duration::from_secs(10);

// The released `WatchQuery` cannot get further fields.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ExtendedWatchQuery {
    /// The network, by name or id.
    network: String,
    /// Only this table.
    table: Option<TableName>,
    /// Only keys with this prefix.
    prefix: Option<String>,
    /// Encoding of the prefix.
    #[serde(default)]
    encoding: Encoding,
    /// Resume after this revision instead of listing the entries, if the history still contains it.
    from: Option<u64>,
    /// For a standard `EventSource`: the watch waits instead of failing with 503.
    #[serde(default)]
    eventsource: bool,
}

#[derive(Deserialize, JsonSchema)]
struct ListQuery {
    /// Only keys with this prefix.
    #[serde(default)]
    prefix: String,
    /// Only keys that are greater. Pass the last key of a page to get the next one.
    after: Option<String>,
    /// Maximum number of entries. A page with fewer is the last one.
    limit: Option<NonZeroUsize>,
    /// Encoding of `prefix` and `after`.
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

/// `PUT …/entries?key=`: the value to write.
// The released `PutEntry` cannot get further fields.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename = "PutEntry")]
struct PutBody {
    /// The value.
    value: Blob,
    /// Condition for the write.
    #[serde(default)]
    mode: PutMode,
    /// Remove the entry unless it is written again within this many milliseconds.
    ttl_ms: Option<u64>,
    /// Remove the entry when this endpoint leaves: the name or id of one that has joined on this node.
    endpoint: Option<String>,
    /// Take the key from any owner. This node deletes the entry when it shows a later one.
    #[serde(default)]
    claim: bool,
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

/// What these routes need of a node.
#[derive(Clone)]
pub(super) struct TablesApi {
    pub(super) tables: Tables,
    pub(super) watchers: Arc<Semaphore>,
    pub(super) stop: CancellationToken,
}

impl FromRef<Api> for TablesApi {
    fn from_ref(api: &Api) -> Self {
        Self {
            tables: api.controller.tables.shared().clone(),
            watchers: api.watchers.clone(),
            stop: api.stop.clone(),
        }
    }
}

pub(super) fn routes<S>() -> Routes<S>
where
    S: Clone + Send + Sync + 'static,
    TablesApi: FromRef<S>,
{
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
        .post(ENTRY, entries_put, "Put entries")
        .delete(ENTRY, entry_remove, "Remove entry")
}

async fn watch(
    State(api): State<TablesApi>,
    headers: HeaderMap,
    QueryString(query): QueryString<ExtendedWatchQuery>,
) -> Result<Events<WatchEvent>, Failure> {
    let slot = slot(&api.watchers)?;
    let prefix = bytes(query.prefix.as_deref().unwrap_or_default(), query.encoding)?;
    let from = last_seen(&headers).or(query.from);
    let watcher = api
        .tables
        .watch(&query.network, query.table, prefix.0.to_vec(), from)
        .await?;
    let synced = stream::first_synced(from, query.eventsource);
    let events = stream::events(watcher, synced, slot, api.stop);
    Ok(Events::new(events))
}

async fn applied(
    State(api): State<TablesApi>,
    PathParams(network): PathParams<String>,
    QueryString(query): QueryString<AppliedQuery>,
) -> JsonResult<AppliedOn> {
    let AppliedQuery { wait_ms, min_nodes } = query;
    let limit = limit(WaitQuery { wait_ms })?.unwrap_or(WAIT_DEFAULT);
    let tables = &api.tables;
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
    State(api): State<TablesApi>,
    PathParams(network): PathParams<String>,
) -> JsonResult<Vec<Table>> {
    Ok(Json(api.tables.list(&network).await?))
}

async fn entries(
    State(api): State<TablesApi>,
    PathParams((network, table)): PathParams<(String, TableName)>,
    QueryString(query): QueryString<ListQuery>,
) -> Result<LargeJson<Vec<Entry>>, Failure> {
    let after = bytes(&query.after.unwrap_or_default(), query.encoding)?.0;
    let range = KeyRange {
        prefix: bytes(&query.prefix, query.encoding)?.0.to_vec(),
        after: (!after.is_empty()).then(|| Key::new(after)).transpose()?,
        limit: query.limit.map(NonZeroUsize::get),
    };
    let entries = api.tables.entries(&network, table, range).await?;
    LargeJson::encode(|| entries.into_iter().map(views::entry).collect()).await
}

async fn entry_get(
    State(api): State<TablesApi>,
    PathParams((network, table)): PathParams<(String, TableName)>,
    QueryString(query): QueryString<KeyQuery>,
) -> JsonResult<Entry> {
    let entry = api.tables.get(&network, table, key(&query)?).await?;
    Ok(Json(views::entry(entry)))
}

async fn entry_put(
    State(api): State<TablesApi>,
    PathParams((network, table)): PathParams<(String, TableName)>,
    QueryString(query): QueryString<PutQuery>,
    Body(requested): Body<PutBody>,
) -> Result<NoContent, Failure> {
    let mode = match (query.mode, requested.mode) {
        (PutMode::Upsert, mode) | (mode, PutMode::Upsert) => mode,
        (of_query, of_body) if of_query == of_body => of_body,
        _ => {
            let message = "the query and the body have different modes; remove one of them";
            return Err(Failure::new(Code::BadRequest, message));
        }
    };
    let key = bytes(&query.key.key, query.key.encoding)?;
    let one = PutEntries {
        mode,
        ttl_ms: requested.ttl_ms,
        endpoint: requested.endpoint,
        claim: requested.claim,
        ..PutEntries::new([(key, requested.value)])
    };
    entries_put(State(api), PathParams((network, table)), Body(one)).await
}

async fn entries_put(
    State(api): State<TablesApi>,
    PathParams((network, table)): PathParams<(String, TableName)>,
    Body(requested): Body<PutEntries>,
) -> Result<NoContent, Failure> {
    if requested.claim && requested.mode != PutMode::Upsert {
        let message = "a claim takes the key from any owner, so it has no mode; remove one of them";
        return Err(Failure::new(Code::BadRequest, message));
    }
    let mut entries = Vec::new();
    for entry in requested.entries {
        entries.push((Key::new(entry.key.0)?, Value::new(entry.value.0)?));
    }
    let options = PutOptions {
        mode: requested.mode,
        is_claim: requested.claim,
        ttl: requested.ttl_ms.map(Duration::from_millis),
        endpoint: requested.endpoint,
    };
    api.tables
        .put_all(&network, table, entries, options)
        .await?;
    Ok(NoContent)
}

async fn entry_remove(
    State(api): State<TablesApi>,
    PathParams((network, table)): PathParams<(String, TableName)>,
    QueryString(query): QueryString<KeyQuery>,
) -> Result<NoContent, Failure> {
    let key = key(&query)?;
    api.tables.remove(&network, table, key).await?;
    Ok(NoContent)
}

fn key(query: &KeyQuery) -> Result<Key, Failure> {
    Ok(Key::new(bytes(&query.key, query.encoding)?.0)?)
}

fn bytes(text: &str, encoding: Encoding) -> Result<Blob, Failure> {
    Blob::parse(text, encoding).map_err(|error| Failure::new(Code::BadRequest, error.to_string()))
}
