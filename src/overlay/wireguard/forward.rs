//! Forwards packets between the TUN interface and the UDP socket, in batches, with one thread for each direction.

use std::{convert::Infallible, io, os::fd::AsFd};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tun_rs::{GROTable, IDEAL_BATCH_SIZE, VIRTIO_NET_HDR_LEN, VirtioNetHdr};

use crate::Device;

/// Maximum length of an IP packet with the header of the TUN interface.
const PACKET_MAX: usize = VIRTIO_NET_HDR_LEN + 65_535;
/// The flag of that header for a packet with an incomplete checksum.
const NEEDS_CHECKSUM: u8 = 1;
/// Position of the checksum in the UDP header.
const UDP_CHECKSUM: u16 = 6;

/// Encrypts the packets of the interface. Returns when the interface is removed.
pub(crate) fn encrypt(device: &Device) -> io::Result<Infallible> {
    let mut unsplit = vec![0; PACKET_MAX];
    let mut packets: Vec<_> = (0..IDEAL_BATCH_SIZE).map(|_| vec![0; PACKET_MAX]).collect();
    let mut lengths = [0; IDEAL_BATCH_SIZE];
    let mut datagrams = Vec::new();
    loop {
        match device
            .tun
            .recv_multiple(&mut unsplit, &mut packets, &mut lengths, 0)
        {
            Ok(count) => {
                let header = VirtioNetHdr::decode(&unsplit[..VIRTIO_NET_HDR_LEN])?;
                for (packet, length) in packets.iter_mut().zip(lengths).take(count) {
                    replace_zero_checksum(&header, &mut packet[..length]);
                    datagrams.extend(device.peers.encrypt(&packet[..length]));
                }
                if datagrams.len() >= IDEAL_BATCH_SIZE {
                    device.socket.send(&mut datagrams);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                device.socket.send(&mut datagrams);
                let readable = PollFd::new(device.tun.as_fd(), PollFlags::POLLIN);
                poll(&mut [readable], PollTimeout::NONE)?;
            }
            Err(error) if error.raw_os_error().is_some() => return Err(error),
            Err(_invalid_packet) => {}
        }
    }
}

/// Replaces a UDP checksum that `tun_rs` has computed as zero by its other form. Zero means that there is no checksum, and IPv6
/// receivers drop such a datagram (RFC 8200 §8.1). Both forms have the same sum, so the checksum of the VXLAN packet stays valid.
fn replace_zero_checksum(header: &VirtioNetHdr, packet: &mut [u8]) {
    let at = usize::from(header.csum_start) + usize::from(UDP_CHECKSUM);
    if header.flags & NEEDS_CHECKSUM != 0
        && header.csum_offset == UDP_CHECKSUM
        && let Some(checksum @ [0, 0]) = packet.get_mut(at..at + 2)
    {
        checksum.fill(0xff);
    }
}

/// Decrypts the datagrams of the socket.
pub(crate) fn decrypt(device: &Device) -> io::Result<Infallible> {
    let mut buffer = vec![0; PACKET_MAX];
    // Consecutive packets are appended to the first one, if it has the capacity.
    let with_capacity = |_| Vec::with_capacity(PACKET_MAX);
    let mut packets: Vec<Vec<u8>> = (0..IDEAL_BATCH_SIZE).map(with_capacity).collect();
    let (mut flows, mut responses) = (GROTable::default(), Vec::new());
    let batch_max = match device.offloads.coalesces_on_receive {
        true => IDEAL_BATCH_SIZE,
        false => 1,
    };
    loop {
        let (path, datagrams) = device.socket.receive(&mut buffer)?;
        let decrypted =
            datagrams.filter_map(|bytes| device.peers.decrypt(path, bytes, &mut responses));
        let mut count = 0;
        for (packet, decrypted) in packets.iter_mut().zip(decrypted) {
            packet.clear();
            packet.resize(VIRTIO_NET_HDR_LEN, 0);
            packet.extend_from_slice(&decrypted);
            count += 1;
        }
        device.socket.send(&mut responses);
        for batch in packets[..count].chunks_mut(batch_max) {
            // An error counts as packet loss: the interface may be down.
            let _ = device
                .tun
                .send_multiple(&mut flows, batch, VIRTIO_NET_HDR_LEN);
        }
    }
}
