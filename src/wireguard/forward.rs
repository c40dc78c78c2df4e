//! Forwards packets between the TUN interface and the UDP socket, in batches, with one thread for each direction.

use std::{convert::Infallible, io, os::fd::AsFd};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tun_rs::{GROTable, IDEAL_BATCH_SIZE, VIRTIO_NET_HDR_LEN};

use crate::Device;

/// Maximum length of an IP packet with the header of the TUN interface.
const PACKET_MAX: usize = VIRTIO_NET_HDR_LEN + 65_535;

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
                for (packet, length) in packets.iter().zip(lengths).take(count) {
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

/// Decrypts the datagrams of the socket.
pub(crate) fn decrypt(device: &Device) -> io::Result<Infallible> {
    let mut buffer = vec![0; PACKET_MAX];
    // Consecutive packets are appended to the first one, if it has the capacity.
    let with_capacity = |_| Vec::with_capacity(PACKET_MAX);
    let mut packets: Vec<Vec<u8>> = (0..IDEAL_BATCH_SIZE).map(with_capacity).collect();
    let (mut flows, mut responses) = (GROTable::default(), Vec::new());
    loop {
        let (from, datagrams) = device.socket.receive(&mut buffer)?;
        let decrypted =
            datagrams.filter_map(|bytes| device.peers.decrypt(from, bytes, &mut responses));
        let mut count = 0;
        for (packet, decrypted) in packets.iter_mut().zip(decrypted) {
            packet.clear();
            packet.resize(VIRTIO_NET_HDR_LEN, 0);
            packet.extend_from_slice(&decrypted);
            count += 1;
        }
        device.socket.send(&mut responses);
        // An error counts as packet loss: the interface may be down.
        let _ = device
            .tun
            .send_multiple(&mut flows, &mut packets[..count], VIRTIO_NET_HDR_LEN);
    }
}
