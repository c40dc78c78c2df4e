//! Parts of messages that code searches for, because a container engine, a log or an older node passes only text.
//!
//! The writer and the reader use the same constant. Nodes of earlier releases write and read them too, so they must not change.

/// In the refusal of an address, before its user.
pub const ADDRESS_IN_USE: &str = " is in use by ";

/// In the refusal of a port, before its present or former user.
pub const IN_USE_BY: &str = " in use by ";

/// In the refusal of a service, before the features that the kernel lacks.
pub const NEEDS_KERNEL: &str = "this needs a kernel";

/// In a warning about a subnet, before the name of its network and a space.
pub const OF_NETWORK: &str = " of network ";

/// Before `NAME=VALUE` of a network's option. A support bundle removes the value.
pub const BEFORE_OPTION: &str = "option ";

/// A message in the log that is followed by values of options. A support bundle removes them.
pub const OTHER_OPTIONS: &str = "an allocator returned other options than the network has";

#[cfg(test)]
mod tests {
    use weft_protocol::wire::codec::MALFORMED;

    use super::*;

    #[test]
    fn phrases_are_those_of_release_0_5_0() {
        assert_eq!(
            [
                ADDRESS_IN_USE,
                IN_USE_BY,
                NEEDS_KERNEL,
                OF_NETWORK,
                BEFORE_OPTION,
                OTHER_OPTIONS,
                MALFORMED
            ]
            .join("|"),
            " is in use by | in use by |this needs a kernel| of network |option |an allocator returned other options than the network has|malformed: "
        );
    }
}
