//! The rows of the table "Differences from a bridge" in `docs/guides/docker.md`, each with the differences that it explains.

use hickory_proto::rr::RecordType;

use super::{
    project::{ContainerFirewall, ProjectNetwork, ProjectService},
    questions::{FAILED, Question},
    runtime::Runtime,
};

/// A question with different answers.
#[derive(Debug)]
pub(super) struct Difference<'a> {
    pub(super) service: &'a ProjectService,
    pub(super) networks: Vec<&'a ProjectNetwork>,
    pub(super) question: &'a Question,
    pub(super) bridge: &'a str,
    pub(super) weft: &'a str,
}

pub(super) struct DocumentedDifference {
    /// The first cell of the row.
    pub(super) subject: &'static str,
    pub(super) applies_to: fn(Runtime) -> bool,
    pub(super) explains: fn(&Difference<'_>) -> bool,
}

pub(super) const DOCUMENTED: &[DocumentedDifference] = &[
    DocumentedDifference {
        subject: "interface of the default route",
        applies_to: |_| true,
        explains: |found| *found.question == Question::DefaultInterface && found.weft == "eth1",
    },
    DocumentedDifference {
        subject: "MTU",
        applies_to: |_| true,
        explains: |found| *found.question == Question::Mtu && found.weft == "1450",
    },
    DocumentedDifference {
        subject: "time to live of a name",
        applies_to: |_| true,
        explains: |found| *found.question == Question::TimeToLive && found.weft.contains("\"5\""),
    },
    DocumentedDifference {
        subject: "`tasks.web`, `web.weft.internal`",
        applies_to: |_| true,
        explains: |found| matches!(found.name(), Some("tasks.web" | "web.weft.internal")),
    },
    DocumentedDifference {
        subject: "the alias of a link in another letter case",
        applies_to: |runtime| !runtime.is_podman(),
        explains: |found| {
            let (target, alias) = found.service.link.clone().unwrap_or_default();
            let first_label = found.name().and_then(|name| name.split('.').next());
            let is_other_case = first_label
                .is_some_and(|label| label != alias && label.eq_ignore_ascii_case(alias));
            is_other_case && (found.weft.contains(&target) || !found.weft.contains('@'))
        },
    },
    DocumentedDifference {
        subject: "Docker before 28: AAAA for a name in several networks",
        applies_to: |runtime| matches!(runtime, Runtime::Docker(..28)),
        explains: |found| {
            let is_ipv6 = matches!(
                found.question,
                Question::Records {
                    kind: RecordType::AAAA,
                    ..
                }
            );
            let mut bridges = found.networks.iter().filter(|network| !network.is_weft);
            let is_of_bridge = found.networks.iter().any(|network| !network.has_ipv6())
                && bridges.any(|bridge| found.weft.contains(&format!("@{}/6", bridge.name)));
            is_ipv6
                && found.bridge.contains("/6")
                && (found.weft == "NoError {}" || is_of_bridge)
                && found.service.attachments.len() > 1
        },
    },
    DocumentedDifference {
        subject: "`web.DOMAIN` in a container with only internal networks",
        applies_to: |runtime| !runtime.is_podman(),
        explains: |found| {
            let is_none = |answer: &str| answer == FAILED || answer == "{}";
            let is_search = found.name().is_some_and(|name| name.contains('.'))
                && found.weft.starts_with("NXDomain");
            found.networks.iter().all(|network| network.is_internal)
                && is_none(found.bridge)
                && (is_search || found.is_by("musl"))
        },
    },
    DocumentedDifference {
        subject: "a firewall in the container that permits only certain users",
        applies_to: |_| true,
        explains: |found| {
            let is_query = found.name().is_some()
                || matches!(
                    found.question,
                    Question::ShortId(_) | Question::Reverse(_) | Question::TimeToLive
                );
            // musl ends a lookup if the query with a search domain fails.
            let is_search =
                found.is_by("musl") && found.service.search_domain.is_some() && found.weft == "{}";
            let may_be_passed_on = is_search
                || !found.bridge.contains('@')
                || found.networks.iter().any(|network| !network.is_weft);
            found.service.firewall == Some(ContainerFirewall::OnlyRoot)
                && is_query
                && may_be_passed_on
        },
    },
    DocumentedDifference {
        subject: "Docker 28.0 to 29.0: the container's own address",
        applies_to: |runtime| runtime == Runtime::Docker(28),
        explains: |found| {
            let is_own_name = found.is_by("musl") && found.name() == found.service.host_name;
            is_own_name
                || (*found.question == Question::OwnAddress && found.weft.contains("mapped"))
        },
    },
    DocumentedDifference {
        subject: "Podman: `web.NETWORK`",
        applies_to: Runtime::is_podman,
        explains: |found| {
            let is_in = |network: &str| {
                found
                    .name()
                    .is_some_and(|name| name.ends_with(&format!(".{network}")))
            };
            let mut networks = found.weft.split(['@', '/']);
            !found.bridge.contains('@') && found.weft.contains('@') && networks.any(is_in)
        },
    },
    DocumentedDifference {
        subject: "Podman: reverse names",
        applies_to: Runtime::is_podman,
        explains: |found| {
            let Question::Reverse(address) = found.question else {
                return false;
            };
            let name = address
                .split('/')
                .next()
                .unwrap_or_default()
                .replace('@', ".");
            found.bridge != FAILED && found.weft == format!("NoError {{\"{name}.\"}}")
        },
    },
    DocumentedDifference {
        subject: "Podman: containers of other networks",
        applies_to: Runtime::is_podman,
        explains: |found| {
            let Question::Connection(address) = found.question else {
                return false;
            };
            let is_shared = found
                .networks
                .iter()
                .any(|network| address.contains(&format!("@{}/", network.name)));
            !is_shared && found.weft == FAILED
        },
    },
    DocumentedDifference {
        subject: "Podman: public names beside an internal bridge",
        applies_to: Runtime::is_podman,
        explains: |found| {
            let mut bridges = found.networks.iter().filter(|network| !network.is_weft);
            let is_none = found.weft == "NXDomain {}" || found.weft == "{}";
            bridges.clone().next().is_some()
                && bridges.all(|network| network.is_internal)
                && found.networks.iter().any(|network| !network.is_internal)
                && is_none
                && !found.bridge.contains('@')
        },
    },
    DocumentedDifference {
        subject: "Podman before 5.6: the search domains of the host",
        applies_to: |runtime| matches!(runtime, Runtime::Podman(5, ..6)),
        explains: |found| {
            let is_wildcard = matches!(found.question, Question::Lookup { .. })
                && found.weft.contains("203.0.113.");
            is_wildcard && (found.bridge == "{}" || found.service.search_domain.is_some())
        },
    },
];

impl Difference<'_> {
    /// Returns the name in a query.
    fn name(&self) -> Option<&str> {
        let (Question::Records { name, .. } | Question::Lookup { name, .. }) = self.question else {
            return None;
        };
        Some(name)
    }

    fn is_by(&self, wanted: &str) -> bool {
        matches!(self.question, Question::Lookup { library, .. } if library == wanted)
    }
}

#[test]
fn table_in_the_documentation_has_exactly_these_rows() {
    let page = include_str!("../../../../docs/guides/docker.md").lines();
    let section = page.skip_while(|line| *line != "## Differences from a bridge");
    let table = section.skip_while(|line| !line.starts_with("|---")).skip(1);

    let subjects: Vec<&str> = table
        .map_while(|line| line.strip_prefix("| ")?.split(" | ").next())
        .collect();

    let expected: Vec<&str> = DOCUMENTED.iter().map(|row| row.subject).collect();
    assert_eq!(subjects, expected);
}
