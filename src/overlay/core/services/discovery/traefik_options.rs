//! The HTTP options of Traefik 3 that labels can set, and their types. Traefik rejects a whole document for one unknown key or invalid
//! value, so each label is checked.

use super::TraefikValue;

/// The type of an option.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OptionKind {
    Text,
    Boolean,
    Number,
    /// Seconds, or a text such as `1m30s`.
    Duration,
    /// Texts, separated by commas.
    List,
    /// An object that `true` creates without options.
    Switch,
}

/// The options by their type. Each line has a path, and the options below it. `*` stands for any key, and `[]` for an index.
const OPTIONS: [(OptionKind, &str); 6] = [
    (
        OptionKind::Text,
        "routers: rule rulesyntax service tls.certresolver tls.options tls.domains[].main observability.traceverbosity
        services.loadbalancer: serverstransport strategy
        services.loadbalancer.healthcheck: scheme mode path method hostname headers.*
        services.loadbalancer.sticky.cookie: name samesite path domain
        middlewares: addprefix.prefix replacepath.path replacepathregex.regex replacepathregex.replacement
        middlewares: basicauth.usersfile basicauth.realm basicauth.headerfield
        middlewares: digestauth.usersfile digestauth.realm digestauth.headerfield
        middlewares: buffering.retryexpression circuitbreaker.expression compress.defaultencoding errors.service errors.query
        middlewares.forwardauth: address authresponseheadersregex headerfield tls.ca tls.cert tls.key
        middlewares.headers: customrequestheaders.* customresponseheaders.* sslproxyheaders.* customframeoptionsvalue
        middlewares.headers: custombrowserxssvalue contentsecuritypolicy contentsecuritypolicyreportonly publickey referrerpolicy
        middlewares.headers: permissionspolicy featurepolicy sslhost
        middlewares: inflightreq.sourcecriterion.requestheadername ratelimit.sourcecriterion.requestheadername
        middlewares: redirectregex.regex redirectregex.replacement redirectscheme.scheme redirectscheme.port",
    ),
    (
        OptionKind::Boolean,
        "routers.observability: accesslogs metrics tracing
        services.loadbalancer: passhostheader healthcheck.followredirects sticky.cookie.secure sticky.cookie.httponly
        middlewares: basicauth.removeheader digestauth.removeheader contenttype.autodetect stripprefix.forceslash
        middlewares.forwardauth: trustforwardheader forwardbody preservelocationheader preserverequestmethod tls.insecureskipverify
        middlewares.headers: accesscontrolallowcredentials addvaryheader stsincludesubdomains stspreload forcestsheader framedeny
        middlewares.headers: contenttypenosniff browserxssfilter isdevelopment sslredirect ssltemporaryredirect sslforcehost
        middlewares: inflightreq.sourcecriterion.requesthost ratelimit.sourcecriterion.requesthost
        middlewares: redirectregex.permanent redirectscheme.permanent passtlsclientcert.pem
        middlewares.passtlsclientcert.info: notafter notbefore sans serialnumber
        middlewares.passtlsclientcert.info.subject: commonname country province locality organization organizationalunit
        middlewares.passtlsclientcert.info.subject: serialnumber domaincomponent
        middlewares.passtlsclientcert.info.issuer: commonname country province locality organization serialnumber domaincomponent",
    ),
    (
        OptionKind::Number,
        "routers: priority
        services.loadbalancer: healthcheck.port healthcheck.status sticky.cookie.maxage passivehealthcheck.maxfailedattempts
        middlewares.buffering: maxrequestbodybytes memrequestbodybytes maxresponsebodybytes memresponsebodybytes
        middlewares: circuitbreaker.responsecode compress.minresponsebodybytes errors.statusrewrites.* retry.attempts
        middlewares: forwardauth.maxbodysize forwardauth.maxresponsebodysize headers.accesscontrolmaxage headers.stsseconds
        middlewares.inflightreq: amount sourcecriterion.ipstrategy.depth sourcecriterion.ipstrategy.ipv6subnet
        middlewares.ratelimit: average burst sourcecriterion.ipstrategy.depth sourcecriterion.ipstrategy.ipv6subnet
        middlewares: ipallowlist.rejectstatuscode ipallowlist.ipstrategy.depth ipallowlist.ipstrategy.ipv6subnet
        middlewares: ipwhitelist.ipstrategy.depth",
    ),
    (
        OptionKind::Duration,
        "services.loadbalancer: healthcheck.interval healthcheck.unhealthyinterval healthcheck.timeout responseforwarding.flushinterval
        services.loadbalancer: passivehealthcheck.failurewindow
        middlewares.circuitbreaker: checkperiod fallbackduration recoveryduration
        middlewares: ratelimit.period retry.initialinterval",
    ),
    (
        OptionKind::List,
        "routers: entrypoints middlewares tls.domains[].sans
        middlewares: basicauth.users digestauth.users chain.middlewares errors.status grpcweb.alloworigins
        middlewares.compress: excludedcontenttypes includedcontenttypes encodings
        middlewares.forwardauth: authresponseheaders authrequestheaders addauthcookiestoresponse
        middlewares.headers: accesscontrolallowheaders accesscontrolallowmethods accesscontrolalloworiginlist
        middlewares.headers: accesscontrolalloworiginlistregex accesscontrolexposeheaders allowedhosts hostsproxyheaders
        middlewares: inflightreq.sourcecriterion.ipstrategy.excludedips ratelimit.sourcecriterion.ipstrategy.excludedips
        middlewares: ipallowlist.sourcerange ipallowlist.ipstrategy.excludedips ipwhitelist.sourcerange ipwhitelist.ipstrategy.excludedips
        middlewares: stripprefix.prefixes stripprefixregex.regex",
    ),
    (
        OptionKind::Switch,
        "routers: tls
        services.loadbalancer: sticky sticky.cookie
        middlewares: compress contenttype ipallowlist.ipstrategy ipwhitelist.ipstrategy",
    ),
];

/// The value of an option, and its place below a router, a service or a middleware.
pub(super) struct TraefikOption {
    /// In lower case, except for the keys that a user chooses. An index remains a part of its key.
    pub(super) path: Vec<String>,
    /// `None` for a switch that is off, and for an empty list of a router.
    pub(super) value: Option<TraefikValue>,
}

impl TraefikOption {
    /// Returns `None` for an unknown option or an invalid value. `section` is `routers`, `services` or `middlewares`.
    pub(super) fn read(section: &str, path: &[&str], value: &str) -> Option<Self> {
        if let ("middlewares", [plugin, _name, _option, ..]) = (section, path)
            && plugin.eq_ignore_ascii_case("plugin")
        {
            // Only the plugin knows its options, and an error affects only its routers.
            let keys = path.iter().skip(1).map(|key| (*key).to_owned());
            return Some(Self {
                path: ["plugin".to_owned()].into_iter().chain(keys).collect(),
                value: Some(TraefikValue::Text(value.to_owned())),
            });
        }
        let (kind, path) = find(section, path)?;
        let text = |text: &str| Some(TraefikValue::Text(text.to_owned()));
        let value = match kind {
            OptionKind::Text => text(value),
            OptionKind::Boolean => text(&boolean(value)?.to_string()),
            OptionKind::Number => text(&value.trim().parse::<i64>().ok()?.to_string()),
            OptionKind::Duration => text(is_duration(value.trim()).then_some(value.trim())?),
            OptionKind::List => {
                let items = value.split(',').map(str::trim);
                let items: Vec<_> = items
                    .filter(|item| !item.is_empty())
                    .filter_map(text)
                    .collect();
                // Another empty list could leave a middleware without its users or addresses.
                let is_optional = section == "routers";
                (!items.is_empty())
                    .then_some(Some(TraefikValue::List(items)))
                    .or(is_optional.then_some(None))?
            }
            OptionKind::Switch => boolean(value)?.then(TraefikValue::empty),
        };
        Some(Self { path, value })
    }
}

/// Reads a boolean as Go does, in any letter case.
pub(super) fn boolean(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "1" => Some(true),
        "false" | "f" | "0" => Some(false),
        _ => None,
    }
}

/// Splits a key such as `domains[0]`.
pub(super) fn split_index(key: &str) -> Option<(&str, u8)> {
    let (name, index) = key.strip_suffix(']')?.split_once('[')?;
    Some((name, index.parse().ok()?))
}

fn find(section: &str, path: &[&str]) -> Option<(OptionKind, Vec<String>)> {
    for (kind, lines) in OPTIONS {
        for (parent, options) in lines
            .lines()
            .filter_map(|line| line.trim().split_once(": "))
        {
            let mut parent = parent.split('.');
            if parent.next() != Some(section) {
                continue;
            }
            for option in options.split(' ') {
                if let Some(path) = match_path(parent.clone().chain(option.split('.')), path) {
                    return Some((kind, path));
                }
            }
        }
    }
    None
}

fn match_path<'a>(
    mut pattern: impl Iterator<Item = &'a str>,
    path: &[&str],
) -> Option<Vec<String>> {
    let mut matched = Vec::new();
    for key in path {
        let expected = pattern.next()?;
        let is_equal = match expected.strip_suffix("[]") {
            Some(name) => {
                split_index(key).is_some_and(|(found, _)| found.eq_ignore_ascii_case(name))
            }
            None => key.eq_ignore_ascii_case(expected),
        };
        if is_equal {
            matched.push(key.to_ascii_lowercase());
        } else if expected == "*" && !key.is_empty() && !key.contains('[') {
            matched.push((*key).to_owned());
        } else {
            return None;
        }
    }
    pattern.next().is_none().then_some(matched)
}

/// Each number has at most six digits, so that Go's 64 bits of nanoseconds suffice.
fn is_duration(text: &str) -> bool {
    let is_digit = |character: char| character.is_ascii_digit() || character == '.';
    let is_number = |number: &str| number.len() <= 6 && number.parse::<f64>().is_ok();
    let mut numbers = text
        .split(|character| !is_digit(character))
        .filter(|part| !part.is_empty());
    let mut units = text.split(is_digit).filter(|part| !part.is_empty());
    let is_seconds = text.len() <= 9 && text.parse::<u32>().is_ok();
    is_seconds
        || (text.len() <= 16
            && text.starts_with(is_digit)
            && !text.ends_with(is_digit)
            && numbers.all(is_number)
            && units.all(|unit| ["ns", "us", "ms", "s", "m", "h"].contains(&unit)))
}
