//! Decides about the copy of one network, from recorded facts.
//!
//! Compose before 2.32 uses an existing network as it is, whatever its file defines. So Weft creates no copy where Compose will create
//! the network: as a bridge, or with a definition that may have changed.

use super::removals::Removal;

/// What is known of a network of the cluster on this host.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CopyFacts {
    /// Whether the network is set up, and Docker can use it.
    pub(super) is_ready: bool,
    /// The engine's network with its name.
    pub(super) namesake: Option<Namesake>,
    /// Whether the engine has the network under any name.
    pub(super) is_available: bool,
    /// Whether Compose has defined the network.
    pub(super) is_of_compose: bool,
    /// Set if the last network of the engine with its name had another driver.
    pub(super) former: Option<FormerNamesake>,
    /// How that network was removed, whatever its driver. `None` if this daemon has not seen that.
    pub(super) removal: Option<Removal>,
    /// Set if its Compose project has run on this host.
    pub(super) project: Option<ProjectFacts>,
    /// Whether a user may be creating the copy, or a network with its subnet.
    pub(super) may_be_created: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Namesake {
    Copy,
    /// A copy with a default route, although the network is internal.
    RoutedCopy,
    /// A new network with Weft's driver. Its adoption reports its problems.
    Unadopted,
    /// It belongs to another network of Weft, usually to a removed one.
    OfOtherNetwork,
    OfOtherDriver,
}

/// A removed network of another driver.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FormerNamesake {
    pub(super) is_of_compose: bool,
    /// Whether it existed at the same time as the cluster's network.
    pub(super) has_clashed: bool,
    /// Whether stopped containers refer to it.
    pub(super) has_containers: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ProjectFacts {
    /// Whether its containers were removed, apart from those that `down` leaves.
    pub(super) is_down: bool,
    /// Whether stopped containers of the project refer to the network.
    pub(super) has_own_containers: bool,
    /// Whether stopped containers outside the project refer to the network.
    pub(super) has_other_containers: bool,
    /// Whether such containers have used it, or other hosts use it.
    pub(super) is_needed_by_others: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyAction {
    Keep,
    /// Decide again soon.
    Wait,
    Create,
    /// Create it, although the next `up` of its project would.
    Restore,
    Report(CopyFault),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyFault {
    NotInternal,
    NameInUse,
    /// The name is left to a removed network of another driver.
    NameReserved,
    /// The copy is left to the next `up`, and other containers may need it.
    ProjectDown,
}

pub(super) fn decide(facts: CopyFacts) -> CopyAction {
    if !facts.is_ready {
        return CopyAction::Keep;
    }
    let unless_available = |fault| {
        if facts.is_available {
            CopyAction::Keep
        } else {
            CopyAction::Report(fault)
        }
    };
    match facts.namesake {
        Some(Namesake::Copy | Namesake::Unadopted) => return CopyAction::Keep,
        Some(Namesake::RoutedCopy) => return CopyAction::Report(CopyFault::NotInternal),
        Some(Namesake::OfOtherNetwork | Namesake::OfOtherDriver) => {
            return unless_available(CopyFault::NameInUse);
        }
        None => {}
    }
    if let Some(former) = facts.former {
        // An operator who creates a network by command takes the name of a project that is already down.
        if former.has_containers
            || (former.is_of_compose && (facts.is_of_compose || former.has_clashed))
        {
            return unless_available(CopyFault::NameReserved);
        }
        // The removal of a bridge ends a clash only if an operator has named that bridge.
        match facts.removal {
            Some(Removal::Recent) if former.has_clashed => return CopyAction::Wait,
            Some(Removal::Pruned) | None if former.has_clashed => {
                return unless_available(CopyFault::NameReserved);
            }
            Some(_) | None => {}
        }
    }
    // After the removal of one of its services, a stopped project looks as if it were down.
    let has_containers = |project: ProjectFacts| {
        project.has_other_containers
            || (project.has_own_containers && facts.removal == Some(Removal::Pruned))
    };
    match facts.project.filter(|project| project.is_down) {
        Some(project) if !has_containers(project) && project.is_needed_by_others => {
            CopyAction::Report(CopyFault::ProjectDown)
        }
        Some(project) if !has_containers(project) => CopyAction::Keep,
        _ if facts.may_be_created => CopyAction::Wait,
        Some(_) => CopyAction::Restore,
        None => CopyAction::Create,
    }
}

#[cfg(test)]
mod tests {
    use super::{CopyAction::*, CopyFault::*, *};

    #[test]
    fn each_case_has_its_action() {
        let missing = CopyFacts {
            is_ready: true,
            ..CopyFacts::default()
        };
        let listed = |namesake, is_available| CopyFacts {
            namesake: Some(namesake),
            is_available,
            ..missing
        };
        let after_bridge = |is_of_compose, has_clashed, has_containers| CopyFacts {
            former: Some(FormerNamesake {
                is_of_compose,
                has_clashed,
                has_containers,
            }),
            ..missing
        };
        let of_compose = |facts| CopyFacts {
            is_of_compose: true,
            ..facts
        };
        let project = |is_down, has_other_containers, is_needed_by_others| CopyFacts {
            project: Some(ProjectFacts {
                is_down,
                has_own_containers: true,
                has_other_containers,
                is_needed_by_others,
            }),
            ..of_compose(missing)
        };
        let removed = |removal, facts| CopyFacts {
            removal: Some(removal),
            ..facts
        };
        let clashed = after_bridge(false, true, false);
        let busy = |facts| CopyFacts {
            may_be_created: true,
            ..facts
        };

        #[rustfmt::skip]
        let cases = [
            ("not set up", CopyFacts::default(), Keep),
            ("new network", missing, Create),
            ("a user creates a network", busy(missing), Wait),
            ("copy", listed(Namesake::Copy, true), Keep),
            ("new network of a user", listed(Namesake::Unadopted, false), Keep),
            ("copy of an older release", listed(Namesake::RoutedCopy, true), Report(NotInternal)),
            ("copy of a removed network", listed(Namesake::OfOtherNetwork, false), Report(NameInUse)),
            ("bridge", listed(Namesake::OfOtherDriver, false), Report(NameInUse)),
            ("bridge and a second name", listed(Namesake::OfOtherDriver, true), Keep),
            ("a bridge is gone", removed(Removal::Recent, clashed), Wait),
            ("the operator has removed it", removed(Removal::ByCommand, clashed), Create),
            ("a prune has removed it", removed(Removal::Pruned, clashed), Report(NameReserved)),
            ("while no daemon ran", clashed, Report(NameReserved)),
            ("pruned bridge with containers", after_bridge(false, false, true), Report(NameReserved)),
            ("bridge of a project that is down", after_bridge(true, true, false), Report(NameReserved)),
            ("it was down before the network", of_compose(after_bridge(true, false, false)), Report(NameReserved)),
            ("and a command has created that", after_bridge(true, false, false), Create),
            ("project of another host", of_compose(missing), Create),
            ("prune of a stopped project", project(false, false, false), Create),
            ("Compose replaces the network", busy(project(false, false, false)), Wait),
            ("down", project(true, false, false), Keep),
            ("prune after the removal of a service", removed(Removal::Pruned, project(true, false, false)), Restore),
            ("down, with other users", project(true, false, true), Report(ProjectDown)),
            ("down, with their containers", project(true, true, true), Restore),
            ("and up follows at once", busy(project(true, true, true)), Wait),
        ];

        for (case, facts, expected) in cases {
            assert_eq!(decide(facts), expected, "{case}");
        }
    }
}
