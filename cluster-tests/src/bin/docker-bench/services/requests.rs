//! HTTP requests from a container, one after the other.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    time::Duration,
};

use anyhow::Context;
use cluster_tests::cluster::{DEADLINE, open_in};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout},
};

/// The start of a request, and the page of the backend that has answered.
pub(super) type Response = (Instant, Option<String>);

/// The requests end on drop.
pub(super) struct Requests {
    pub(super) responses: watch::Receiver<Vec<Response>>,
    _task: JoinSet<anyhow::Result<()>>,
}

impl Requests {
    pub(super) fn start(from: &Path, to: SocketAddr, limit: Duration) -> Self {
        let (log, responses) = watch::channel(Vec::new());
        let send = move || {
            while !log.is_closed() {
                let response = (Instant::now(), page(to, limit).ok());
                log.send_modify(|all| all.push(response));
            }
            Ok(())
        };
        let (mut task, from) = (JoinSet::new(), from.to_owned());
        task.spawn_blocking(|| open_in(from, send));
        Self {
            responses,
            _task: task,
        }
    }

    /// Waits for a page, and returns the start of the first request that got it.
    pub(super) async fn until_page(&mut self, page: &str) -> anyhow::Result<Instant> {
        let (mut first, mut checked) = (None, 0);
        let found = self.responses.wait_for(|all| {
            let mut new = all[std::mem::replace(&mut checked, all.len())..].iter();
            first = new.find(|it| it.1.as_deref() == Some(page)).map(|it| it.0);
            first.is_some()
        });
        drop(timeout(DEADLINE, found).await);
        first.with_context(|| format!("no request has reached backend {page}"))
    }

    /// Waits until all requests have got one page for a while. Returns the start of the last request that did not.
    pub(super) async fn until_only(
        &self,
        page: &str,
        settled: Duration,
    ) -> anyhow::Result<Instant> {
        let mut checked_at = Instant::now();
        loop {
            tokio::time::sleep(settled).await;
            let all = self.responses.borrow();
            let other = all.iter().rfind(|it| it.1.as_deref() != Some(page));
            let last = other.context("no request has reached another backend")?.0;
            if last < std::mem::replace(&mut checked_at, Instant::now()) {
                return Ok(last);
            }
        }
    }
}

fn page(to: SocketAddr, limit: Duration) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&to, limit)?;
    stream.set_read_timeout(Some(limit))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (_, body) = response
        .split_once("\r\n\r\n")
        .ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(body.trim().to_owned())
}
