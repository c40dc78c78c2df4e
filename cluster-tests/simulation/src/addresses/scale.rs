//! The size of a run.

/// The size of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scale {
    pub(super) nodes: u64,
    pub(super) networks: u64,
    /// Limit of endpoints of a node.
    pub(super) endpoints_max: usize,
    /// Whether faults occur and endpoints are removed. Otherwise nodes only create endpoints, in subnets of length 24.
    pub(super) is_disturbed: bool,
}

impl Default for Scale {
    fn default() -> Self {
        Self {
            nodes: 5,
            networks: 3,
            endpoints_max: 12,
            is_disturbed: true,
        }
    }
}
