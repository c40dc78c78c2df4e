//! Datagrams without a permission that are sent all the time, so that a test sees a brief opening.

use std::{
    io::ErrorKind,
    net::{IpAddr, UdpSocket},
    time::Duration,
};

use anyhow::bail;
use cluster_tests::cluster::open_in;
use tokio::{task::JoinSet, time::sleep};

use super::Container;

/// No other traffic has this port.
pub(super) const DENIED_PORT: u16 = 99;
const SEND_EVERY: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(super) struct DeniedTraffic {
    /// A socket for each address of each server, by the name of the server.
    servers: Vec<(String, UdpSocket)>,
    senders: JoinSet<()>,
}

impl DeniedTraffic {
    /// Lets these clients send to all addresses of a server. Each datagram has the name of its client.
    pub(super) fn add(
        &mut self,
        name: &str,
        server: &Container,
        clients: &[(&String, &Container)],
    ) -> anyhow::Result<()> {
        for (family, &address) in server.addresses.iter().enumerate() {
            self.servers
                .push((name.to_owned(), bind(server, address, DENIED_PORT)?));
            for (name, client) in clients {
                let socket = bind(client, client.addresses[family], 0)?;
                let name = (*name).clone();
                self.senders.spawn(async move {
                    loop {
                        // The container may have been removed.
                        let _ = socket.send_to(name.as_bytes(), (address, DENIED_PORT));
                        sleep(SEND_EVERY).await;
                    }
                });
            }
        }
        Ok(())
    }

    /// Ends the traffic. Returns the client and the server of each datagram that has arrived.
    pub(super) async fn end(mut self) -> anyhow::Result<Vec<(String, String)>> {
        self.senders.shutdown().await;
        let mut arrived = Vec::new();
        let mut client = [0; 64];
        for (server, socket) in self.servers {
            loop {
                match socket.recv(&mut client) {
                    Ok(length) => arrived.push((
                        str::from_utf8(&client[..length])?.to_owned(),
                        server.clone(),
                    )),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    Err(error) => bail!(error),
                }
            }
        }
        Ok(arrived)
    }
}

fn bind(container: &Container, address: IpAddr, port: u16) -> anyhow::Result<UdpSocket> {
    let socket = open_in(container.sandbox.path(), move || {
        UdpSocket::bind((address, port))
    })?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}
