//! As [`seeds`](crate::seeds), for data that only the daemon decodes: stream frames and certificates.

use std::{fs, io, path::Path};

use weft::{
    core::{
        model::Name,
        wire::{
            codec,
            versions::{NEWEST, OLDEST},
        },
    },
    runtime::{
        join::{JoinRequest, VERSION},
        streams::Service,
    },
};

use crate::{
    authority::{authority, credentials, node_key, signed_part},
    message::Request,
    seeds::DIRECTORY,
    world::{self, peer},
};

/// Writes the seeds if the environment variable is set.
pub fn write_if_asked() {
    if let Some(directory) = std::env::var_os(DIRECTORY) {
        let directory = Path::new(&directory);
        let written = write_frames(&directory.join("frames"))
            .and_then(|()| write_certificates(&directory.join("certificates")));
        written.expect("the seeds can be written");
    }
}

/// Requests of a joining node and of a member.
fn write_frames(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let join = JoinRequest {
        version: VERSION,
        node: peer(0),
        name: Name::new("n1").map_err(io::Error::other)?,
        csr_der: node_key().csr(peer(0)).map_err(io::Error::other)?,
        secret: [7; 16],
        listen: ([0, 0, 0, 0], 9_338).into(),
    };
    let messages = [
        (Service::Join, codec::encode(&join)),
        (Service::Keys, vec![0]),
        // A question to a light node, about the table `t`.
        (Service::Keys, vec![0xfa, 2, 1, 1, b't']),
        (Service::Raft, vec![1, 0]),
        (Service::Propose, vec![1]),
        (Service::Sync, Request::Members.encode()),
    ];
    for (service, body) in messages {
        let len = u32::try_from(body.len()).map_err(io::Error::other)?;
        let mut input = vec![NEWEST - OLDEST, 200, 0, NEWEST, service as u8];
        input.extend(len.to_be_bytes());
        input.extend(body);
        fs::write(directory.join(format!("{service}-{len}")), input)?;
    }
    Ok(())
}

/// Certificates and signing requests.
fn write_certificates(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let ca = authority();
    let (_, cross) = ca.successor(world::CLUSTER).map_err(io::Error::other)?;
    let request = node_key().csr(peer(0)).map_err(io::Error::other)?;
    let kept = credentials(peer(0));
    let messages = [
        ("node", 2, signed_part(&kept.cert_der)),
        ("authority", 2, signed_part(&ca.cert_der)),
        ("successor", 2, signed_part(&cross)),
        ("request", 1, signed_part(&request)),
        ("whole", 0, &request),
        ("kept", 0, &kept.to_bytes()),
    ];
    for (name, signer, bytes) in messages {
        let input = [&[signer, 0], bytes].concat();
        fs::write(directory.join(name), input)?;
    }
    Ok(())
}
