//! An outgoing connection and its calls.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::{io::AsyncReadExt, net::TcpStream};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    AllocatorGuard, CallRejection, Counters, Service, StreamError, Tls,
    allocator_guard::body_limit,
    counters::CountingStream,
    frame::{self, Frame, FrameError, FrameReader, FrameStatus},
    segments::{PendingHandshake, connect},
    tls::{call_error, tls_error, version},
};
use crate::core::model::NodeId;

/// A connection to a node. It must be closed after an error.
#[derive(Debug)]
pub(crate) struct Connection {
    addr: SocketAddr,
    epoch: u64,
    stream: TlsStream<CountingStream<TcpStream>>,
    reader: FrameReader,
    guard: Option<AllocatorGuard>,
}

impl Connection {
    /// Connects and verifies the certificate. The caller sets the deadline.
    pub(crate) async fn open(
        addr: SocketAddr,
        connector: (TlsConnector, u64),
        name: ServerName<'static>,
        counters: &Arc<Counters>,
    ) -> Result<Self, StreamError> {
        let stream = connect(addr).await;
        let stream = stream.map_err(|source| StreamError::Unreachable { addr, source })?;
        Self::over(stream, addr, connector, name, counters).await
    }

    /// As [`Self::open`], on an existing TCP connection to `addr`.
    pub(crate) async fn over(
        stream: TcpStream,
        addr: SocketAddr,
        (connector, epoch): (TlsConnector, u64),
        name: ServerName<'static>,
        counters: &Arc<Counters>,
    ) -> Result<Self, StreamError> {
        let unreachable = |source| StreamError::Unreachable { addr, source };
        stream.set_nodelay(true).map_err(unreachable)?;
        let stream = CountingStream::new(stream, Arc::clone(counters));
        let handshake = PendingHandshake::begin(addr);
        let stream = connector.connect(name, stream).await;
        handshake.finish();
        let stream = stream.map_err(|error| call_error(addr, &error))?;
        counters.dialed();
        let version = version(stream.get_ref().1.alpn_protocol());
        Ok(Self {
            addr,
            epoch,
            stream,
            reader: FrameReader::new(version),
            guard: None,
        })
    }

    /// Connects to a member as a member.
    pub(super) fn to_member(
        tls: &Tls,
        node: NodeId,
        addr: SocketAddr,
    ) -> BoxFuture<'_, Result<Self, StreamError>> {
        Box::pin(async move {
            let opened = Self::open(addr, tls.connector(), tls.server_name(node), tls.counters());
            Ok(opened.await?.of_member(tls))
        })
    }

    /// Applies the rule of the founding id to all calls.
    pub(super) fn of_member(mut self, tls: &Tls) -> Self {
        self.guard = tls.allocator_guard().cloned();
        self
    }

    /// Sends a request and waits for the response. The caller sets the deadline.
    pub(crate) async fn call(
        &mut self,
        service: Service,
        request: &[u8],
    ) -> Result<Bytes, StreamError> {
        let addr = self.addr;
        let code = (self.reader.version(), service as u8);
        let guard = self.guard.as_ref();
        let sent = frame::write(&mut self.stream, code, guard, request).await;
        // In TLS 1.3 a server rejects our certificate only now (RFC 8446 §4.4.2). Its alert is a better error than a
        // broken pipe.
        let answer = self.reader.read(&mut self.stream, body_limit(guard)).await;
        match (sent, answer) {
            (Err(error), Err(FrameError::Closed | FrameError::Truncated)) => {
                Err(call_error(addr, &error))
            }
            (Err(error), Err(FrameError::Io(read))) if tls_error(&read).is_none() => {
                Err(call_error(addr, &error))
            }
            (_, Err(error)) => Err(answer_error(addr, &error)),
            (_, Ok(mut frame)) => {
                if let Some(guard) = guard {
                    frame.body = guard
                        .admit(frame.body, addr)
                        .map_err(StreamError::Refused)?;
                }
                read_answer(addr, service, frame)
            }
        }
    }

    /// Returns the certificate of the server.
    pub(super) fn certificate(&self) -> Option<&CertificateDer<'static>> {
        self.stream.get_ref().1.peer_certificates()?.first()
    }

    /// Returns the number of credential replacements of this node before the connection was opened.
    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns whether the connection is open, as far as can be determined without waiting.
    pub(super) fn is_open(&mut self) -> bool {
        let mut byte = [0];
        // The server sends no data without a request. So a received byte, the end of the stream and an error are all
        // reasons to close.
        self.stream.read(&mut byte).now_or_never().is_none()
    }
}

fn read_answer(addr: SocketAddr, service: Service, frame: Frame) -> Result<Bytes, StreamError> {
    let not_offered = |why| StreamError::NotOffered { addr, service, why };
    let Some(status) = FrameStatus::from_code(frame.code) else {
        return Err(StreamError::BadAnswer {
            addr,
            reason: format!("unknown status {}", frame.code),
        });
    };
    match status {
        FrameStatus::Done => Ok(frame.body),
        FrameStatus::Refused => {
            let text = String::from_utf8_lossy(&frame.body).into_owned();
            Err(StreamError::Refused(CallRejection(text)))
        }
        FrameStatus::UnknownService => {
            Err(not_offered("it does not support this service, upgrade it"))
        }
        FrameStatus::CertificateNeeded => {
            Err(not_offered("the service is available to members only"))
        }
        FrameStatus::Busy => Err(StreamError::Busy { addr }),
        FrameStatus::TooLarge => Err(not_offered("the request is too long")),
        FrameStatus::Version => Err(StreamError::Version {
            addr,
            theirs: frame.body.first().copied().unwrap_or_default(),
        }),
        FrameStatus::SlowHandler => Err(StreamError::Overdue { addr }),
    }
}

fn answer_error(addr: SocketAddr, error: &FrameError) -> StreamError {
    match error {
        FrameError::Closed | FrameError::Truncated => StreamError::Lost {
            addr,
            reason: error.to_string(),
        },
        FrameError::Version(theirs) => StreamError::Version {
            addr,
            theirs: *theirs,
        },
        FrameError::TooLarge(_) => StreamError::BadAnswer {
            addr,
            reason: error.to_string(),
        },
        FrameError::Io(error) => call_error(addr, error),
    }
}
