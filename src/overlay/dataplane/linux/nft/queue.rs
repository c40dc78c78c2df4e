//! A queue in which the kernel holds packets until this process accepts them. The constants have the names of
//! `nfnetlink_queue.h`.

use std::{fs::File, io};

use nix::{
    libc,
    sys::socket::{setsockopt, sockopt::RcvBufForce},
};
use rtnetlink::sys::{
    AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket, protocols::NETLINK_NETFILTER,
};

use super::netlink::{self, Attributes};
use crate::run_in_namespace;

const NFQNL_MSG_VERDICT: u8 = 1;
const NFQNL_MSG_CONFIG: u8 = 2;
const NFQA_PACKET_HDR: u16 = 1;
const NFQA_VERDICT_HDR: u16 = 2;
const NFQA_PAYLOAD: u16 = 10;
const NFQA_CFG_CMD: u16 = 1;
const NFQA_CFG_PARAMS: u16 = 2;
const NFQA_CFG_QUEUE_MAXLEN: u16 = 3;
/// `NFQNL_CFG_CMD_BIND`, and `NFQNL_COPY_PACKET` with the first four bytes of the packet, which end with its length.
const BIND: [u8; 4] = [1, 0, 0, 0];
const COPY_LENGTH: [u8; 5] = [0, 0, 0, 4, 2];

/// Limit of packets in the queue. The kernel drops further ones.
const PACKETS_MAX: u32 = 16_384;
const RECEIVE_BUFFER: usize = 4 << 20;

/// The receiver of the packets of [`super::Rule::queue`].
pub(in crate::linux) struct PacketQueue {
    socket: TokioSocket,
    number: u16,
}

impl PacketQueue {
    pub(in crate::linux) async fn bind(namespace: File, number: u16) -> io::Result<Self> {
        let open = || TokioSocket::new(NETLINK_NETFILTER);
        let mut socket = run_in_namespace(namespace, open).await?;
        netlink::bind(&mut socket)?;
        socket.socket_ref().set_no_enobufs(true)?;
        if setsockopt(socket.socket_ref(), RcvBufForce, &RECEIVE_BUFFER).is_err() {
            // In a user namespace the size is limited by `net.core.rmem_max`.
            socket.socket_ref().set_rx_buf_sz(RECEIVE_BUFFER)?;
        }
        let queue = Self { socket, number };
        let config = Attributes::default()
            .bytes(NFQA_CFG_CMD, &BIND)
            .bytes(NFQA_CFG_PARAMS, &COPY_LENGTH)
            .number(NFQA_CFG_QUEUE_MAXLEN, PACKETS_MAX);
        let request = queue.request(NFQNL_MSG_CONFIG, libc::NLM_F_ACK, &config);
        netlink::exchange(&queue.socket, &request).await?;
        Ok(queue)
    }

    /// Waits for packets, and returns the id and the length of each. They must be of IPv4.
    pub(in crate::linux) async fn receive(&self) -> io::Result<Vec<(u32, usize)>> {
        let (bytes, _kernel) = self.socket.recv_from_full().await?;
        let packets = netlink::messages(&bytes).filter_map(|message| {
            let header = netlink::attribute(message.attributes(), NFQA_PACKET_HDR)?;
            let start = netlink::attribute(message.attributes(), NFQA_PAYLOAD);
            let length = start
                .and_then(<[u8]>::last_chunk)
                .map_or(0, |length| u16::from_be_bytes(*length));
            Some((u32::from_be_bytes(*header.first_chunk()?), length.into()))
        });
        Ok(packets.collect())
    }

    /// Lets a packet continue.
    pub(in crate::linux) async fn accept(&self, id: u32) -> io::Result<()> {
        self.decide(id, libc::NF_ACCEPT).await
    }

    /// Drops a packet.
    pub(in crate::linux) async fn discard(&self, id: u32) -> io::Result<()> {
        self.decide(id, libc::NF_DROP).await
    }

    async fn decide(&self, id: u32, verdict: i32) -> io::Result<()> {
        let header = [verdict.to_be_bytes(), id.to_be_bytes()].concat();
        let verdict = Attributes::default().bytes(NFQA_VERDICT_HDR, &header);
        let request = self.request(NFQNL_MSG_VERDICT, 0, &verdict);
        self.socket
            .send_to(&request, &SocketAddr::new(0, 0))
            .await?;
        Ok(())
    }

    fn request(&self, kind: u8, flags: i32, body: &Attributes) -> Vec<u8> {
        let kind = u16::from_be_bytes([libc::NFNL_SUBSYS_QUEUE as u8, kind]);
        let [high, low] = self.number.to_be_bytes();
        netlink::encode(kind, flags, [0, 0, high, low], body)
    }
}
