//! Selects the offloads by the kernel's version. Some versions lose batched packets without reporting an error.

use std::fs;

use weft_core::overlay::kernel_version;

/// The offloads that are safe to use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Offloads {
    /// Decrypted packets are written to the TUN interface as one buffer (GRO). Before Linux 6.8.5, VXLAN drops such a buffer.
    pub(crate) coalesces_on_receive: bool,
    /// Datagrams are sent as one buffer (UDP GSO). Linux 7.0 to 7.1.4 corrupts their headers with some network cards.
    pub(crate) segments_on_send: bool,
}

impl Offloads {
    pub(crate) fn of_this_kernel() -> Self {
        Self::of_release(&fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default())
    }

    /// Takes the output of `uname -r`.
    fn of_release(release: &str) -> Self {
        let version = kernel_version(release);
        Self {
            coalesces_on_receive: version >= [6, 8, 5],
            segments_on_send: !([7, 0, 0]..=[7, 1, 4]).contains(&version),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_faulty_offload_of_a_kernel_is_disabled() {
        for (release, coalesces_on_receive, segments_on_send) in [
            ("", false, true),
            ("6.8.0-45-generic", false, true),
            ("6.8.4", false, true),
            ("6.8.5\n", true, true),
            ("6.12.48+deb13-amd64", true, true),
            ("7.0-rc1", true, false),
            ("7.1.4-200.fc44.x86_64", true, false),
            ("7.1.5", true, true),
        ] {
            let expected = Offloads {
                coalesces_on_receive,
                segments_on_send,
            };
            assert_eq!(Offloads::of_release(release), expected, "{release}");
        }
    }
}
