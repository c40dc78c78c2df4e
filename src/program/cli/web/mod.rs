//! `weft web`: a read-only page of the cluster. The server is a client of the control socket, so the daemon has no further listener.
//!
//! **Invariant:** only requests with the token and a loopback `Host` reach the daemon, and only for the routes in [`ROUTES`] and
//! the lists of tables. Other `GET` routes return secrets, such as the join token.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::Path,
    sync::Arc,
};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    http::{HeaderValue, Method, StatusCode, header, uri::Authority},
    response::{IntoResponse, Response},
    routing::any,
};
use futures_util::stream;
use rand::RngExt;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use weft_api::{client::Client, http::TcpServer};
use weft_core::model::Name;
use weft_daemon::config::read_text;
use weft_transport::clock;

use super::{args::WebArgs, error::CliError, output::Output};

/// The only one of [`ROUTES`] that keeps its query.
const TRACE: &str = "/v1/trace";
/// The routes that are passed on.
const ROUTES: [&str; 11] = [
    TRACE,
    "/v1/status",
    "/v1/members",
    "/v1/networks",
    "/v1/endpoints",
    "/v1/services",
    "/v1/ipam",
    "/v1/policy/denied",
    "/v1/cluster/status",
    "/v1/cluster/arrivals",
    "/v1/watch/cluster",
];
/// The files of the page, which contain no data: path, type and content.
const FILES: [(&str, &str, &str); 9] = [
    ("/tables.js", "text/javascript", include_str!("tables.js")),
    ("/details.js", "text/javascript", include_str!("details.js")),
    ("/", "text/html; charset=utf-8", include_str!("index.html")),
    ("/style.css", "text/css", include_str!("style.css")),
    ("/main.js", "text/javascript", include_str!("main.js")),
    ("/cluster.js", "text/javascript", include_str!("cluster.js")),
    (
        "/elements.js",
        "text/javascript",
        include_str!("elements.js"),
    ),
    ("/views.js", "text/javascript", include_str!("views.js")),
    ("/matrix.js", "text/javascript", include_str!("matrix.js")),
];
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
/// Minimum and maximum length of a token.
const TOKEN_LENGTH: (usize, usize) = (16, 256);

struct WebServer {
    client: Client,
    /// The value of the header `Authorization`.
    authorization: String,
}

/// Serves the page until a signal.
pub(super) async fn run(client: Client, output: Output, args: WebArgs) -> Result<(), CliError> {
    let listen = args.listen.unwrap_or((Ipv4Addr::LOCALHOST, 0).into());
    if !listen.ip().is_loopback() {
        return Err(CliError::Usage(format!(
            "{listen} is not a loopback address: the page has no TLS, so use `ssh -L` or a proxy for other hosts"
        )));
    }
    let token = match &args.token_file {
        Some(path) => read_token(path)?,
        None => format!("{:032x}", clock::entropy().random::<u128>()),
    };
    let (mut interrupt, mut terminate) = (
        signal(SignalKind::interrupt())?,
        signal(SignalKind::terminate())?,
    );
    let node = client.status().await?.name;
    let server = TcpServer::open(listen).map_err(anyhow::Error::from)?;
    let (address, port) = (server.address(), server.address().port());
    let shown = if args.token_file.is_some() {
        "TOKEN"
    } else {
        &token
    };
    let url = format!("http://{address}/#{shown}");
    output.each(&json!({ "url": url }), |_| {
        format!("Open {url}\nFrom another machine, first run: ssh -L {port}:{address} {node}\nctrl-C ends the page.")
    })?;
    let state = WebServer {
        client,
        authorization: format!("Bearer {token}"),
    };
    let routes = Router::new()
        .route("/", any(respond))
        .route("/{*path}", any(respond));
    tokio::select! {
        () = server.serve_public(routes.with_state(Arc::new(state)), CancellationToken::new()) => {}
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Ok(())
}

fn read_token(path: &Path) -> Result<String, CliError> {
    let invalid = |reason| {
        CliError::Usage(format!(
            "cannot use the token in {}: {reason}",
            path.display()
        ))
    };
    let text = read_text(path).map_err(|error| invalid(error.to_string()))?;
    let ((least, most), token) = (TOKEN_LENGTH, text.trim());
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    match (least..=most).contains(&token.len()) && token.chars().all(is_plain) {
        true => Ok(token.to_owned()),
        false => Err(invalid(format!(
            "it needs {least} to {most} letters, digits, `-` or `_`"
        ))),
    }
}

async fn respond(State(server): State<Arc<WebServer>>, request: Request) -> Response {
    let mut response = match server.check(request) {
        Ok(Requested::File(kind, content)) => {
            ([(header::CONTENT_TYPE, kind)], content).into_response()
        }
        Ok(Requested::Route(route)) => server.pass_on(&route).await,
        Err(refusal) => refusal.into_response(),
    };
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        (response.headers_mut()).insert(name, HeaderValue::from_static(value));
    }
    response
}

enum Requested {
    File(&'static str, &'static str),
    Route(String),
}

impl WebServer {
    fn check(&self, request: Request) -> Result<Requested, (StatusCode, &'static str)> {
        let value = |name| {
            request
                .headers()
                .get(name)
                .map_or(&[][..], HeaderValue::as_bytes)
        };
        // Another name may belong to a foreign page that resolves to this host (DNS rebinding). A tunnel can change the port.
        let is_local = Authority::try_from(value(header::HOST)).is_ok_and(|it| {
            let host = it.host().trim_matches(['[', ']']);
            host.eq_ignore_ascii_case("localhost")
                || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        });
        if !is_local {
            return Err((
                StatusCode::FORBIDDEN,
                "the header Host must name a loopback address",
            ));
        }
        if request.method() != Method::GET {
            return Err((StatusCode::METHOD_NOT_ALLOWED, "the page is read-only"));
        }
        let path = request.uri().path();
        if let Some((_, kind, content)) = FILES.iter().find(|it| it.0 == path) {
            return Ok(Requested::File(kind, content));
        }
        if verify_slices_are_equal(value(header::AUTHORIZATION), self.authorization.as_bytes())
            .is_err()
        {
            return Err((
                StatusCode::UNAUTHORIZED,
                "open the address that `weft web` has printed, with its token",
            ));
        }
        let is_of_tables = is_table_route(path);
        let route = (is_of_tables || ROUTES.contains(&path)).then_some(path);
        let query = request
            .uri()
            .query()
            .filter(|_| is_of_tables || path == TRACE);
        route
            .map(|route| query.map_or_else(|| route.to_owned(), |query| format!("{route}?{query}")))
            .map(Requested::Route)
            .ok_or((StatusCode::NOT_FOUND, "the page has no such route"))
    }

    async fn pass_on(&self, route: &str) -> Response {
        let answer = match self.client.get_stream(route).await {
            Ok(answer) => answer,
            Err(error) => return (StatusCode::BAD_GATEWAY, error.to_string()).into_response(),
        };
        let status = answer.status();
        let parts = stream::unfold(answer, |mut answer| async {
            Some((answer.next().await?, answer))
        });
        let kind = if route.starts_with("/v1/watch") {
            "text/event-stream"
        } else {
            "application/json"
        };
        (
            status,
            [(header::CONTENT_TYPE, kind)],
            Body::from_stream(parts),
        )
            .into_response()
    }
}

/// Returns whether a path lists the tables of a network, or the entries of one.
fn is_table_route(path: &str) -> bool {
    let is_name = |text| Name::new(text).is_ok();
    match Vec::from_iter(path.split('/'))[..] {
        ["", "v1", "networks", network, "tables"] => is_name(network),
        ["", "v1", "networks", network, "tables", table] => is_name(network) && is_name(table),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_has_at_most_150_kilobytes() {
        assert!(FILES.iter().map(|it| it.2.len()).sum::<usize>() <= 150_000);
    }
}
