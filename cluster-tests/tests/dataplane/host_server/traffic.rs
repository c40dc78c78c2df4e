//! Both ports carry the same traffic, also while the daemon restarts or is upgraded.

use std::{
    fs,
    io::{self, BufRead, BufReader, ErrorKind, Read, Write},
    net::{IpAddr, Ipv6Addr, Shutdown, TcpListener, TcpStream, UdpSocket},
    path::Path,
    time::Duration,
};

use anyhow::ensure;
use cluster_tests::cluster::{Namespace, open_in};
use nix::{
    libc::linger,
    sys::{
        resource::{Resource, getrlimit, setrlimit},
        socket::{setsockopt, sockopt::Linger},
    },
};

use super::{Lab, PUBLISHED, REFERENCE, addresses, compare, datagram, exchange};
use crate::{
    WEFT,
    away::until_ended,
    port_process::ports_process,
    servers::{EXPECTED, connect, echo, flow},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip and 17,000 descriptors"]
async fn both_ports_carry_the_same_traffic() -> anyhow::Result<()> {
    let (_, limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, limit, limit)?;
    let lab = Lab::start().await?;
    let outside = lab.outside()?;

    for address in addresses(0) {
        for length in [0, 1_400, 1_473, 9_000, 60_000] {
            compare(&format!("{length} bytes to {address}"), |port| {
                Ok(datagram(
                    &flow(outside, (address, port))?,
                    length,
                    EXPECTED,
                )?)
            })?;
        }
    }
    let listeners = [
        listen(lab.host(0)?, REFERENCE + 1)?,
        listen(&lab.backend.sandbox, 81)?,
    ];
    for (address, is_client_first) in addresses(0)
        .into_iter()
        .flat_map(|address| [(address, true), (address, false)])
    {
        let pair = |port| {
            let client = open_in(outside.path(), move || {
                TcpStream::connect((address, port + 1))
            })?;
            let (server, _) = listeners[usize::from(port == PUBLISHED)].accept()?;
            for stream in [&client, &server] {
                stream.set_read_timeout(Some(EXPECTED))?;
            }
            anyhow::Ok(if is_client_first {
                [client, server]
            } else {
                [server, client]
            })
        };
        let case = format!("{address}, client first: {is_client_first}");
        compare(&format!("half-close, {case}"), |port| {
            half_close(pair(port)?)
        })?;
        let kind = compare(&format!("reset, {case}"), |port| reset(pair(port)?))?;
        assert_eq!(kind, Some(ErrorKind::ConnectionReset));
        compare(&format!("slow reader, {case}"), |port| {
            slow_reader(pair(port)?, || exchange(outside, (address, port)))
        })?;
    }
    let entry = addresses(0)[0];
    compare("5,000 UDP flows", |port| many_flows(outside, (entry, port)))?;
    compare("8,000 idle connections", |port| {
        idle_connections(outside, (entry, port))
    })?;
    lab.cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn no_connection_ends_with_a_restart_or_an_upgrade_of_the_daemon() -> anyhow::Result<()> {
    let mut lab = Lab::start().await?;
    let upgrade = lab.cluster.place().join("upgrade");
    fs::copy(WEFT, &upgrade)?;
    let first = ports_process(&lab.cluster, 0).await?;
    let mut open = Vec::new();
    let mut check = |lab: &Lab, case: &str| {
        for address in addresses(0) {
            compare(case, |port| {
                open.push(connect(lab.outside()?, (address, port))?.1);
                exchange(lab.outside()?, (address, port))
            })?;
        }
        open.iter()
            .try_for_each(|stream| echo(stream, 10).map_err(|error| error.context(case.to_owned())))
    };
    check(&lab, "at first")?;

    for (is_killed, program) in [
        (false, Path::new(WEFT)),
        (true, Path::new(WEFT)),
        (false, &upgrade),
    ] {
        assert_eq!(ports_process(&lab.cluster, 0).await?, first);
        if is_killed {
            lab.cluster[0].kill().await?;
        } else {
            lab.cluster[0].stop().await?;
        }
        check(&lab, "without a daemon")?;
        lab.cluster[0].run_program(program);
        lab.cluster[0].start()?;
        lab.cluster[0].until_ready().await?;
        lab.cluster.until_members(3).await?;
        lab.cluster.until_leader().await?;
        // It returns when the daemon has given the process its state.
        lab.cluster[0]
            .run_line("service retry app web")
            .await?
            .done()?;
        check(&lab, "after the start")?;
    }

    ensure!(ports_process(&lab.cluster, 0).await? != first);
    drop(open);
    until_ended(first).await?;
    lab.cluster.end().await
}

fn listen(place: &Namespace, port: u16) -> anyhow::Result<TcpListener> {
    open_in(place.path(), move || {
        TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))
    })
}

/// Returns what each side reads after the first has closed its direction.
fn half_close([mut first, mut second]: [TcpStream; 2]) -> anyhow::Result<[String; 2]> {
    first.write_all(b"request")?;
    first.shutdown(Shutdown::Write)?;
    let request = io::read_to_string(&second)?;
    second.write_all(b"response")?;
    drop(second);
    Ok([request, io::read_to_string(first)?])
}

/// Returns how the read of the second side fails.
fn reset([mut first, mut second]: [TcpStream; 2]) -> anyhow::Result<Option<ErrorKind>> {
    second.write_all(b"1")?;
    first.read_exact(&mut [0])?;
    setsockopt(
        &first,
        Linger,
        &linger {
            l_onoff: 1,
            l_linger: 0,
        },
    )?;
    drop(first);
    Ok(second.read(&mut [0]).err().map(|error| error.kind()))
}

/// The first side writes until it is blocked. Other clients are served meanwhile, and all data arrives in order afterwards.
fn slow_reader<T>(
    [mut first, mut second]: [TcpStream; 2],
    other_client: impl Fn() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let data: Vec<u8> = (0..=250).cycle().take(64 << 20).collect();
    first.set_write_timeout(Some(Duration::from_millis(200)))?;
    let mut sent = 0;
    while let Ok(length @ 1..) = first.write(&data[sent..]) {
        sent += length;
    }
    ensure!(sent < data.len(), "the writer was never blocked");
    let served = other_client()?;
    drop(first);
    let mut received = Vec::new();
    second.read_to_end(&mut received)?;
    ensure!(
        received == data[..sent],
        "{} of {sent} bytes",
        received.len()
    );
    Ok(served)
}

/// Returns the number of replies after two datagrams of each flow.
fn many_flows(from: &Namespace, to: (IpAddr, u16)) -> anyhow::Result<usize> {
    open_in(from.path(), move || {
        let flows: Vec<UdpSocket> = (0..5_000)
            .map(|_| UdpSocket::bind("0.0.0.0:0"))
            .collect::<io::Result<_>>()?;
        let mut replies = 0;
        // More at once would not fit the buffer of the server.
        for batch in flows.chunks(50).chain(flows.chunks(50)) {
            for flow in batch {
                flow.set_read_timeout(Some(EXPECTED))?;
                flow.send_to(b"1", to)?;
            }
            for flow in batch {
                flow.recv(&mut [0; 100])?;
                replies += 1;
            }
        }
        Ok(replies)
    })
}

/// Returns the number of connections that work after all were opened.
fn idle_connections(from: &Namespace, to: (IpAddr, u16)) -> anyhow::Result<usize> {
    open_in(from.path(), move || {
        let mut streams = Vec::new();
        for _ in 0..8_000 {
            let stream = TcpStream::connect_timeout(&to.into(), EXPECTED)?;
            stream.set_read_timeout(Some(EXPECTED))?;
            BufReader::new(&stream).read_line(&mut String::new())?;
            streams.push(stream);
        }
        for mut stream in &streams {
            stream.write_all(b"1")?;
            stream.read_exact(&mut [0])?;
        }
        Ok(streams.len())
    })
}
