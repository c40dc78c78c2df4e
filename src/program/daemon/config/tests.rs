//! Tests of merged layers and of the configuration file.

use std::time::Duration;

use super::*;

fn layer(toml: &str) -> Layer {
    Settings::from_toml(Path::new("weft.toml"), toml)
        .unwrap()
        .layer
}

fn refused(toml: &str) -> String {
    let error = Settings::from_toml(Path::new("weft.toml"), toml).unwrap_err();
    error.to_string()
}

#[test]
fn file_accepts_every_setting() {
    let layer = layer(
        r#"
        name = "n1"
        label = ["zone=a", "rack=7"]
        listen = "10.0.0.1:9338"
        advertise = "192.0.2.7"
        data-dir = "/srv/weft"
        socket = "/run/w.sock"
        join = ["a", "b:9000", "[::1]:9001"]
        token = "weft-1-x"
        log = "debug"
        log-format = "json"
        profile = "wan"
        dns = "127.0.0.1:53"
        dns-upstream = ["192.0.2.1", "[::1]:54"]
        dns-ttl = "1m"
        docker = "on"
        docker-plugin = "/run/p.sock"
        docker-engine = "/run/e.sock"
        plugin-dir = "/srv/plugins"
        [membership]
        probe-period = "3s"
        copies = 1
        stream-ping = false
        "#,
    );

    let config = Config::resolve(layer, &HostDefaults::default()).unwrap();

    let join: Vec<String> = config.join.iter().map(Seed::to_string).collect();
    assert_eq!(join, ["a:9338", "b:9000", "[::1]:9001"]);
    assert_eq!(config.labels.get("zone"), Some("a"));
    assert_eq!(config.log_format, LogFormat::Json);
    assert_eq!(config.profile, Profile::Wan);
    let expected = MembershipConfig {
        probe_period: Duration::from_secs(3),
        copies: 1,
        stream_ping: false,
        ..MembershipConfig::wan()
    };
    assert_eq!(config.membership, expected);
    assert_eq!(config.data_dir, Path::new("/srv/weft"));
    assert_eq!(config.dns_ttl, Some(DnsTtl(Duration::from_secs(60))));
    assert!(config.dns.is_some() && config.docker.is_some() && config.plugin_dir.is_some());
}

#[test]
fn ports_to_publish_are_a_text_or_a_list() {
    let ports = |toml| {
        Settings::from_toml(Path::new("weft.toml"), toml)
            .unwrap()
            .publish_ports
    };
    let expected = Some("80,8000-8999/tcp".parse().unwrap());

    assert_eq!(ports("publish-ports = \"80, 8000-8999/TCP\""), expected);
    assert_eq!(ports("publish-ports = [80, \"8000-8999/tcp\"]"), expected);
    assert_eq!(ports("publish-ports = []"), Some("none".parse().unwrap()));
    assert_eq!(ports("name = \"n1\""), None);
    for value in [
        "0",
        "\"9-1\"",
        "65536",
        "\"80/sctp\"",
        "\"all,80\"",
        "false",
    ] {
        let error = refused(&format!("\npublish-ports = {value}"));
        assert!(error.starts_with("weft.toml:2: invalid ports"), "{error}");
    }
}

#[test]
fn error_in_a_file_names_the_line_and_the_cause() {
    assert_eq!(
        refused("name = \"a\"\nport = 3\n")
            .split(", expected")
            .next(),
        Some("weft.toml:2: unknown field `port`")
    );
    assert!(refused("port = 3").ends_with("`cluster`, `ephemeral`"));
    assert!(refused("\n\nname = \"-\"").starts_with("weft.toml:3: a name may have"));
    assert!(refused("listen = \"here\"").starts_with("weft.toml:1: invalid address"));
    assert!(refused("join = [\"a:b\"]").contains("expected HOST or HOST:PORT"));
    assert!(refused("label = [\"zone\"]").contains("is not KEY=VALUE"));
    assert!(refused("name = ").starts_with("weft.toml:1: "));
    let tunable = refused("\n[membership]\ncopies = 9\n");
    assert!(tunable.starts_with("weft.toml:"), "{tunable}");
    assert!(
        tunable.ends_with("copies=9 is out of range: 1 to 4"),
        "{tunable}"
    );
    assert!(
        refused("[membership]\nperiod = \"1s\"").contains("unknown membership setting \"period\"")
    );
    assert!(refused("[membership]\nprobe-period = 1.5").contains("a string, a whole number"));
}

#[test]
fn missing_quotation_marks_are_reported_with_the_corrected_line() {
    for (line, corrected) in [
        ("name = n1", r#"name = "n1""#),
        ("dns = 10.0.0.1:53  # all", r#"dns = "10.0.0.1:53""#),
        ("name = “n1”", r#"name = "n1""#),
        ("data-dir=/srv/weft\r", r#"data-dir = "/srv/weft""#),
    ] {
        let expected = format!("weft.toml:2: quotation marks are missing: {corrected}");
        assert_eq!(refused(&format!("\n{line}\n")), expected);
    }
    assert!(refused("name\u{a0}= \"n1\"").contains("non-breaking space"));
    let other = refused("join = [\"a\"\nname = \"n1\"");
    assert!(!other.contains("quotation marks"), "{other}");
}

#[test]
fn setting_below_the_membership_table_is_reported_at_its_line() {
    let error = refused("[membership]\ncopies = 1\njoin = [\"n1\"]\n");

    assert!(error.starts_with("weft.toml:3: unknown membership setting \"join\""));
    assert!(
        error.ends_with("move it above the line [membership]"),
        "{error}"
    );
}

#[test]
fn settings_are_accepted_as_they_are_written_on_the_command_line() {
    let layer = layer(
        "listen = \":9338\"\r\ndns = \"10.0.0.1\"\t\r\njoin = \"a, b:1\"\r\nlabel = \"zone=a\"\r\n\
         docker = \"On\"\r\nlog-format = \"JSON\"\r\nprofile = \"LAN\"\r\nwire-version = 1\r\ndataplane = \" none \"\r\n",
    );

    let config = Config::resolve(
        layer,
        &HostDefaults {
            name: "n1".to_owned(),
            ..HostDefaults::default()
        },
    )
    .unwrap();

    assert_eq!(config.listen, "[::]:9338".parse().unwrap());
    assert_eq!(config.dns, "10.0.0.1:53".parse().ok());
    assert_eq!(config.join.len(), 2);
    assert_eq!(config.labels.get("zone"), Some("a"));
    assert!(config.docker.is_some());
    assert_eq!(
        (config.log_format, config.wire_version),
        (LogFormat::Json, 1)
    );
    assert_eq!(config.dataplane, Some(DataplaneMode::None));
}

#[test]
fn membership_settings_are_merged_one_by_one_and_validated_together() {
    let host = HostDefaults {
        name: "n1".to_owned(),
        ..HostDefaults::default()
    };
    let flags = layer("[membership]\nprobe-period = \"500ms\"");
    let file = layer("[membership]\nprobe-period = \"9s\"\nsuspect-for = \"2s\"");

    let config = Config::resolve(flags.clone().over(file), &host).unwrap();

    let expected = MembershipConfig {
        probe_period: Duration::from_millis(500),
        suspect_for: Duration::from_secs(2),
        ..MembershipConfig::lan()
    };
    assert_eq!(config.membership, expected);
    let wan = layer("profile = \"wan\"");
    let refused = Config::resolve(flags.over(wan), &host).unwrap_err();
    assert_eq!(
        refused.to_string(),
        "membership: probe-timeout=700ms is out of range: 5ms to 250ms (at most half of probe-period)"
    );
}

#[test]
fn higher_layer_overrides_lower_one() {
    let flags = layer("name = \"flag\"\nlog = \"debug\"");
    let file = layer("name = \"file\"\nprofile = \"local\"");

    let config = Config::resolve(flags.over(file), &HostDefaults::default()).unwrap();

    assert_eq!(config.name.as_str(), "flag");
    assert_eq!(config.log, "debug");
    assert_eq!(config.profile, Profile::Local);
    assert_eq!(config.listen, "[::]:9338".parse().unwrap());
}

#[test]
fn token_overrides_a_token_file_of_a_lower_layer() {
    let flags = layer("token = \"weft-1-x\"");
    let file = layer("token-file = \"/t\"");

    let both = flags.over(file);

    assert_eq!(both.token, Some(SecretSetting("weft-1-x".to_owned())));
    assert_eq!(both.token_file, None);
}

#[test]
fn defaults_depend_on_the_user() {
    let user = HostDefaults {
        name: "box.example.org".to_owned(),
        is_root: false,
        has_docker: false,
        runtime_dir: Some("/run/user/1000".into()),
        state_dir: Some("/home/u/.local/state".into()),
    };
    let root = HostDefaults {
        is_root: true,
        ..user.clone()
    };

    assert_eq!(user.socket(), Path::new("/run/user/1000/weft/weft.sock"));
    assert_eq!(user.data_dir(), Path::new("/home/u/.local/state/weft"));
    assert_eq!(root.socket(), Path::new("/run/weft/weft.sock"));
    assert_eq!(root.data_dir(), Path::new("/var/lib/weft"));
    let config = Config::resolve(Layer::default(), &user).unwrap();
    assert_eq!(config.name.as_str(), "box");
}

#[test]
fn debug_output_hides_the_token() {
    let layer = layer("token = \"weft-1-secret\"");

    assert!(!format!("{layer:?}").contains("secret"));
}

#[test]
fn examples_in_the_packaged_configuration_are_valid() {
    let file = include_str!("../../../../packaging/weft.toml");
    let settings = file.lines().filter_map(|line| line.strip_prefix('#'));
    let settings: Vec<&str> = settings.filter(|line| !line.starts_with(' ')).collect();

    let layer = layer(&settings.join("\n"));

    assert!(layer.join.is_some() && layer.membership.is_some());
}

#[test]
fn advertise_accepts_a_name_and_rejects_a_mistyped_address() {
    let name = |host: &str, port| {
        let host = host.to_owned();
        Ok(AdvertiseSetting::Name(AdvertisedName { host, port }))
    };
    let parse = |text: &str| {
        text.parse::<AdvertiseSetting>()
            .map_err(|error| error.to_string())
    };

    assert_eq!(parse("host.example"), name("host.example", None));
    assert_eq!(
        parse("host.example:7000"),
        name("host.example", Some(7_000))
    );
    for invalid in [
        "192.0.2",
        "192.0.2.256",
        "0.0.0.0",
        "::",
        "ff02::1",
        "a b",
        "",
    ] {
        assert!(parse(invalid).is_err(), "{invalid}");
    }
}
