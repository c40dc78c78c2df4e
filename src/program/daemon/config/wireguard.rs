//! Settings of WireGuard, which carries encrypted networks and the tunnels across NAT.

use std::str::FromStr;

use weft_dataplane::WireguardKind;

use super::SettingError;

/// The default UDP port.
pub const WIREGUARD_PORT: u16 = 9339;

/// The requested implementation; `None` prefers that of the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WireguardMode(pub Option<WireguardKind>);

impl FromStr for WireguardMode {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        match text.to_ascii_lowercase().as_str() {
            "auto" => Ok(Self(None)),
            "kernel" => Ok(Self(Some(WireguardKind::Kernel))),
            "userspace" => Ok(Self(Some(WireguardKind::Userspace))),
            _ => Err(SettingError::Word {
                given: text.to_owned(),
                words: "auto, kernel, userspace",
            }),
        }
    }
}

/// Whether a node forwards the packets of members that cannot connect to each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum RelayMode {
    /// If both reach it.
    #[default]
    Auto,
    /// It does not.
    Never,
}

impl FromStr for RelayMode {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        match text.to_ascii_lowercase().as_str() {
            "auto" => Ok(Self::Auto),
            "never" => Ok(Self::Never),
            _ => Err(SettingError::Word {
                given: text.to_owned(),
                words: "auto, never",
            }),
        }
    }
}
