//! The queries and answers of a diagnosis, also those of light nodes, and the probes that arrive through tunnels.
#![no_main]

use libfuzzer_sys::fuzz_target;
use weft::{
    controller::{MessageDirection, decode_any},
    core::overlay::ProbeMessage,
    runtime::streams::Service,
};

fuzz_target!(|bytes: &[u8]| {
    decode_any(Service::Keys, MessageDirection::Answer, bytes);
    assert_eq!(ProbeMessage::open(bytes, &[7; 32]), None);
});
