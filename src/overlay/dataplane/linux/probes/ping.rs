//! ICMP echo requests (RFC 792, RFC 4443 §4).

use std::{io, net::IpAddr, time::Duration};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::{
    net::UdpSocket,
    time::{Instant, timeout},
};

/// Length of the ICMP header.
const HEADER: usize = 8;
const IDENTIFIER: [u8; 2] = *b"we";

/// Sends echo requests to one address.
pub struct Pinger {
    socket: UdpSocket,
    is_v6: bool,
    sequence: u16,
}

impl Pinger {
    /// Opens a socket in the namespace of the calling thread.
    pub fn open(target: IpAddr) -> io::Result<Self> {
        let (domain, protocol) = match target {
            IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4),
            IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6),
        };
        let raw = Socket::new(domain, Type::RAW.nonblocking(), Some(protocol))?;
        // It connects, sends and receives like a UDP socket, so the same type serves for it.
        let raw = std::net::UdpSocket::from(raw);
        raw.connect((target, 0))?;
        Ok(Self {
            socket: UdpSocket::from_std(raw)?,
            is_v6: target.is_ipv6(),
            sequence: 0,
        })
    }

    /// Sends an IP packet of `size` bytes, or of the minimum size. Returns the time until the reply.
    pub async fn ping(&mut self, size: usize, limit: Duration) -> io::Result<Duration> {
        self.sequence = self.sequence.wrapping_add(1);
        let mut request = echo_request(self.is_v6, self.sequence).to_vec();
        let ip_header = if self.is_v6 { 40 } else { 20 };
        request.resize(size.saturating_sub(ip_header).max(HEADER), 0);
        let sent = Instant::now();
        self.socket.send(&request).await?;
        let reply = async {
            let mut packet = [0; 128];
            loop {
                let length = self.socket.recv(&mut packet).await?;
                if is_reply(&packet[..length], self.is_v6, self.sequence) {
                    return Ok(sent.elapsed());
                }
            }
        };
        let late = |_| {
            io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no reply within {limit:?}"),
            )
        };
        timeout(limit, reply).await.map_err(late)?
    }
}

/// Returns the header of a request whose data are zeros. The kernel replaces the checksum of ICMPv6.
fn echo_request(is_v6: bool, sequence: u16) -> [u8; HEADER] {
    let kind = if is_v6 { 128 } else { 8 };
    let words = [
        u16::from_be_bytes([kind, 0]),
        u16::from_be_bytes(IDENTIFIER),
    ];
    let sum = words.into_iter().fold(sequence, |sum, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    });
    let ([c0, c1], [i0, i1], [s0, s1]) = ((!sum).to_be_bytes(), IDENTIFIER, sequence.to_be_bytes());
    [kind, 0, c0, c1, i0, i1, s0, s1]
}

/// A raw socket receives the header of IPv4, but not that of IPv6.
fn is_reply(packet: &[u8], is_v6: bool, sequence: u16) -> bool {
    let (kind, start) = match is_v6 {
        true => (129, 0),
        false => (0, packet.first().map_or(0, |it| usize::from(it & 0xf) * 4)),
    };
    let message = packet.get(start..start + HEADER);
    message.is_some_and(|icmp| {
        icmp[0] == kind && icmp[4..6] == IDENTIFIER && icmp[6..] == sequence.to_be_bytes()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn echo_request_has_a_valid_checksum() {
        for sequence in [0, 1, 0x00ff, 0x809a, 0x809b, 0xf7ff, 0xf800, 0xffff] {
            let request = echo_request(false, sequence);

            let words = request
                .chunks_exact(2)
                .map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])));
            let sum: u32 = words.sum();
            assert_eq!((sum & 0xffff) + (sum >> 16), 0xffff, "{sequence:#x}");
        }
    }

    #[test]
    fn only_the_reply_with_the_sequence_number_is_accepted() {
        let mut packet = vec![0x45; 20];
        packet.extend([0, 0, 0, 0, b'w', b'e', 1, 2]);

        assert!(is_reply(&packet, false, 0x0102));
        assert!(!is_reply(&packet, false, 0x0103));
        assert!(!is_reply(&packet[..27], false, 0x0102));
        packet[20] = 8;
        assert!(!is_reply(&packet, false, 0x0102));
        assert!(!is_reply(&[], false, 0));
    }
}
