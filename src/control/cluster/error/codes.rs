//! Gives each error of an operation its code.

use weft_agent::AgentError;
use weft_contract::{DataplaneError, DriverError, IpamError, RegistryError};
use weft_state::{
    allocator::AllocatorError,
    ipam::PoolError,
    model::{LimitError, NodeId},
};
use weft_transport::join::JoinRefusal;

use super::{Code, ControllerError, Failure, ServiceError};

impl From<ControllerError> for Failure {
    fn from(error: ControllerError) -> Self {
        Self::of(&error)
    }
}

impl Failure {
    #[doc(hidden)]
    pub fn of(error: &ControllerError) -> Self {
        let code = code(error);
        let owner = owner(error);
        if code == Code::Failed || matches!(error, ControllerError::Store(_)) {
            tracing::error!(%error, "a request failed");
        }
        Self {
            owner,
            ..Self::new(code, error.to_string())
        }
    }
}

#[doc(hidden)]
impl From<AgentError> for Failure {
    fn from(error: AgentError) -> Self {
        ControllerError::from(error).into()
    }
}

impl From<LimitError> for Failure {
    fn from(error: LimitError) -> Self {
        let code = match error {
            LimitError::TooLarge { .. } => Code::TooLarge,
            LimitError::Empty { .. } | LimitError::Character { .. } => Code::Invalid,
        };
        Self::new(code, error.to_string())
    }
}

fn owner(error: &ControllerError) -> Option<NodeId> {
    if let ControllerError::NotOwner { owner } | ControllerError::EntryExists { owner } = error {
        return Some(owner.node);
    }
    if let ControllerError::Named { error, .. } = error {
        return owner(error);
    }
    None
}

fn code(error: &ControllerError) -> Code {
    match error {
        ControllerError::NoSuchNetwork(_) | ControllerError::RemovedAgain(_) => Code::NoSuchNetwork,
        ControllerError::NetworkExists(_) => Code::NetworkExists,
        ControllerError::CannotEncrypt { .. } | ControllerError::NetworkInUse { .. } => {
            Code::NetworkInUse
        }
        ControllerError::NetworkNotReady { .. }
        | ControllerError::NotAttached(_)
        | ControllerError::Older(_) => Code::NotReady,
        ControllerError::NoSuchEndpoint { .. } => Code::NoSuchEndpoint,
        ControllerError::EndpointExists { .. } => Code::EndpointExists,
        ControllerError::AddressInUse { .. } => Code::InUse,
        ControllerError::NoSubnet { .. }
        | ControllerError::NoAddresses(_)
        | ControllerError::ReservedRange(_)
        | ControllerError::NotReserved { .. } => Code::Invalid,
        ControllerError::NotOwner { .. } => Code::NotOwner,
        ControllerError::EntryExists { .. } => Code::EntryExists,
        ControllerError::NoSuchMember(_) => Code::NoSuchMember,
        ControllerError::CannotRemoveSelf(_) | ControllerError::OnlyVoter(_) => Code::Invalid,
        ControllerError::NoSuchEntry => Code::NoSuchEntry,
        ControllerError::ReservedTable(_) | ControllerError::Labels(_) => Code::Invalid,
        ControllerError::Limit(limit) => Failure::from(*limit).code,
        ControllerError::Backpressure | ControllerError::Overtaken => Code::Busy,
        ControllerError::NoLeader
        | ControllerError::NoAddressAlone { .. }
        | ControllerError::LeasesUnknown(_) => Code::NoLeader,
        ControllerError::NoAuthority { .. } => Code::NoAuthority,
        ControllerError::Timeout(_) => Code::TimedOut,
        ControllerError::Refused(error) => allocator_code(error),
        ControllerError::Driver(error) => driver_code(error),
        ControllerError::Ipam(IpamError::Driver(error)) => driver_code(error),
        ControllerError::Ipam(IpamError::NoAddress { .. } | IpamError::Overlap { .. }) => {
            Code::Exhausted
        }
        ControllerError::Registry(error) => registry_code(error),
        ControllerError::Plugins(_) | ControllerError::NotAllocated { .. } => Code::DriverRefused,
        ControllerError::DiskFull(_) => Code::DiskFull,
        // Clients know this code as the one after which a request may still take effect.
        ControllerError::Store(error) if error.has_unknown_outcome() => Code::TimedOut,
        ControllerError::Store(_) | ControllerError::Broken(_) => Code::Failed,
        ControllerError::Named { error, .. } => code(error),
        ControllerError::Service(error) => service_code(error),
        ControllerError::Stopped => Code::Stopped,
    }
}

fn service_code(error: &ServiceError) -> Code {
    match error {
        ServiceError::NotFound { .. } => Code::NoSuchService,
        ServiceError::Exists { .. } => Code::ServiceExists,
        ServiceError::Ports(_) | ServiceError::Unsupported { .. } => Code::Invalid,
        ServiceError::PortInUse { .. } | ServiceError::Overlap { .. } => Code::InUse,
        ServiceError::Kernel { .. } | ServiceError::NotInEffect { .. } => Code::NotInEffect,
        ServiceError::Membership(_) => Code::EndpointState,
    }
}

fn allocator_code(error: &AllocatorError) -> Code {
    match error {
        AllocatorError::NetworkExists { .. } => Code::NetworkExists,
        AllocatorError::NoSuchNetwork(_) => Code::NoSuchNetwork,
        AllocatorError::Overlap { .. }
        | AllocatorError::VniInUse(_)
        | AllocatorError::AddressLeased { .. }
        | AllocatorError::AddressReserved(_)
        | AllocatorError::AddressInCoolDown { .. } => Code::InUse,
        AllocatorError::BadPool(error) => pool_code(error),
        AllocatorError::BadSubnet(_)
        | AllocatorError::BadGateway { .. }
        | AllocatorError::BadVni { .. }
        | AllocatorError::BadAddress { .. }
        | AllocatorError::NoSubnet(_)
        | AllocatorError::TooManySubnets { .. } => Code::Invalid,
        AllocatorError::TooLarge { .. } => Code::TooLarge,
        AllocatorError::NoFreeSubnet { .. }
        | AllocatorError::NoFreeVni
        | AllocatorError::NoFreeAddress(_) => Code::Exhausted,
        AllocatorError::NotMember(_) => Code::NoSuchMember,
        AllocatorError::NameTaken { .. }
        | AllocatorError::IdTaken { .. }
        | AllocatorError::NotItsKey(_) => Code::NameTaken,
        AllocatorError::LeasesNotReported(_) => Code::NotReady,
        AllocatorError::NotInitialised => Code::NoLeader,
        AllocatorError::AlreadyInitialised
        | AllocatorError::NoSuchBlock { .. }
        | AllocatorError::NoSuchKey(_)
        | AllocatorError::AuthoritiesChanged
        | AllocatorError::StaleLease { .. }
        | AllocatorError::NetworkChanged(_)
        | AllocatorError::Removed(_) => Code::Failed,
    }
}

fn driver_code(error: &DriverError) -> Code {
    match error {
        DriverError::Option { .. }
        | DriverError::Subnet { .. }
        | DriverError::Address { .. }
        | DriverError::NoInterface(_)
        | DriverError::Sandbox(_) => Code::Invalid,
        DriverError::Taken(DataplaneError::PortsExhausted { .. }) => Code::Exhausted,
        DriverError::Taken(_) => Code::InUse,
        DriverError::Unreachable { .. } => Code::Busy,
        DriverError::Restarted { .. } => Code::NotReady,
        DriverError::Refused { .. } | DriverError::Protocol { .. } => Code::DriverRefused,
        DriverError::NoNetwork(_)
        | DriverError::NetworkExists(_)
        | DriverError::NoEndpoint(_)
        | DriverError::EndpointExists(_)
        | DriverError::Dataplane(_) => Code::Failed,
    }
}

fn registry_code(error: &RegistryError) -> Code {
    match error {
        RegistryError::Name(_) => Code::Invalid,
        RegistryError::NotFound(_) => Code::NoSuchDriver,
        RegistryError::Slow { .. } => Code::TimedOut,
        RegistryError::Vetoed { .. } | RegistryError::Plugin { .. } => Code::DriverRefused,
        RegistryError::BuiltIn(_) => Code::Failed,
    }
}

fn pool_code(error: &PoolError) -> Code {
    match error {
        PoolError::Overlap { .. } | PoolError::AddressInUse(_) => Code::InUse,
        PoolError::NoMorePools(_) | PoolError::NoMoreAddresses(_) => Code::Exhausted,
        PoolError::NoSuchSpace(_)
        | PoolError::BadId(_)
        | PoolError::NoSuchPool(_)
        | PoolError::ZeroLength(_)
        | PoolError::HostBits { .. }
        | PoolError::Mapped(_)
        | PoolError::RangeAlone(_)
        | PoolError::RangeOutside { .. }
        | PoolError::BadLength(_)
        | PoolError::AddressOutside { .. }
        | PoolError::BadPieces { .. }
        | PoolError::TooManyPools { .. } => Code::Invalid,
    }
}

/// Returns the code of a refused join.
pub fn refusal_code(refusal: &JoinRefusal) -> Code {
    match refusal {
        JoinRefusal::WrongToken => Code::WrongToken,
        JoinRefusal::NameTaken { .. } | JoinRefusal::NotDown { .. } | JoinRefusal::IdTaken => {
            Code::NameTaken
        }
        JoinRefusal::NoLeader => Code::NoLeader,
        JoinRefusal::Busy => Code::Busy,
        JoinRefusal::Version { .. } | JoinRefusal::Malformed { .. } => Code::Failed,
    }
}

#[cfg(test)]
mod tests {
    use weft_state::{model::NetworkId, netdb::WriteError};

    use super::*;

    #[test]
    fn each_rejected_write_has_its_code_and_owner() {
        let owner = NodeId(3);
        let cases = [
            (WriteError::AlreadyExists { owner }, Code::EntryExists),
            (WriteError::NotOwner { owner }, Code::NotOwner),
            (WriteError::NotFound, Code::NoSuchEntry),
            (WriteError::NotAttached(NetworkId(1)), Code::NotReady),
            (WriteError::Backpressure, Code::Busy),
        ];

        for (refused, code) in cases {
            let names_one = matches!(
                refused,
                WriteError::AlreadyExists { .. } | WriteError::NotOwner { .. }
            );
            let failure = Failure::from(ControllerError::from(refused));
            assert_eq!(failure.code, code);
            assert_eq!(failure.owner, names_one.then_some(owner), "{failure}");
        }
    }
}
