//! The output of `weft members` and related commands.

use std::{process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Node, Observation, Profile, run};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout},
    time::timeout,
};
use weft::{
    api::http::{
        members::{MemberDetail, MembershipSettings},
        transitions::{
            ExtendedMemberEvent, MemberEvent, MemberEventCause, MemberEventKind, Transition,
        },
        types::{Member, MemberState},
    },
    core::model::{Labels, NodeId},
};

use crate::WEFT;

/// Time limit for the report of a membership change.
const REPORTED_WITHIN: Duration = Duration::from_secs(60);

#[tokio::test]
async fn each_node_lists_all_voters() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 4).await?;

    cluster
        .until_on(&cluster.running(), "three nodes vote", async |node| {
            let listed: Vec<Member> = node.run_line("--json members").await?.json()?;
            let voters = listed.iter().filter(|member| member.voter).count();
            Ok(Observation::when(voters == 3, || format!("{listed:?}")))
        })
        .await?;

    cluster.end().await
}

#[tokio::test]
async fn labels_reach_all_nodes_and_are_removed_with_their_node() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 3).await?;
    let mut up = cluster[2].up();
    up.args(["--label", "zone=c,rack=7"]);
    cluster[2].stop().await?;
    cluster[2].start_as(up)?;
    cluster.until_members(3).await?;
    until_labels(&cluster, "rack=7,zone=c").await?;

    let set = cluster[2]
        .run(&["node", "label", "zone=d", "rack-"])
        .await?;

    assert_eq!(set.done()?.trim(), "zone=d");
    until_labels(&cluster, "zone=d").await?;
    let listed = cluster[0].run(&["members"]).await?;
    let listed = listed.done()?;
    let line = listed.lines().find(|line| line.starts_with("n3 "));
    assert!(line.is_some_and(|line| line.contains("zone=d")), "{listed}");

    // Labels set with `weft node label` are kept after a restart; labels of a previous command line are not.
    cluster[2].stop().await?;
    cluster[2].start()?;
    cluster.until_members(3).await?;
    let json = cluster[2].run(&["node", "label", "--json"]).await?;
    let labels: Labels = serde_json::from_str(json.done()?)?;
    assert_eq!(labels.to_string(), "zone=d");
    let json = cluster[2]
        .run(&["node", "label", "disk=ssd", "--json"])
        .await?;
    json.done()?;
    cluster[2].stop().await?;
    cluster[2].start()?;
    cluster.until_members(3).await?;
    until_labels(&cluster, "disk=ssd,zone=d").await?;

    cluster[0].client().member_remove("n3", true).await?;
    cluster
        .until_on(&[0, 1], "the labels are removed", async |node| {
            let left = of_n3(node).await?.map(|member| member.labels);
            let gone = left.as_ref().is_none_or(Labels::is_empty);
            Ok(Observation::when(gone, || format!("{left:?}")))
        })
        .await?;
    let ended = cluster[2].until_ended().await?;
    assert_eq!(ended.code(), Some(5));
    cluster.end().await
}

async fn until_labels(cluster: &Cluster, wanted: &str) -> anyhow::Result<()> {
    let what = format!("n3 has {wanted}");
    cluster
        .until_on(&[0, 1, 2], &what, async |node| {
            let labels = of_n3(node).await?.map(|member| member.labels.to_string());
            Ok(Observation::when(labels.as_deref() == Some(wanted), || {
                format!("{labels:?}")
            }))
        })
        .await
}

async fn of_n3(node: &Node) -> anyhow::Result<Option<Member>> {
    let members = node.client().members().await?;
    let named = |member: &Member| {
        member
            .name
            .as_ref()
            .is_some_and(|name| name.as_str() == "n3")
    };
    Ok(members.into_iter().find(named))
}

#[tokio::test]
async fn membership_changes_are_streamed_and_kept_as_history() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 3).await?;
    let victim = cluster[2].id().await?;
    let mut as_text = Following::of(&cluster[0], &["members", "--watch"])?;
    let mut programs = Following::of(&cluster[0], &["members", "--watch", "--json"])?;
    as_text.until(|line| line.starts_with("n3 ")).await?;
    programs.until(|line| line.contains("synced")).await?;

    cluster[2].kill().await?;
    let suspected = programs.transition(MemberEventKind::Suspected).await?;
    let down = programs.transition(MemberEventKind::Down).await?;
    as_text
        .until(|line| line.contains(" down ") && line.contains(" n3: "))
        .await?;

    for transition in [&suspected, &down] {
        assert_eq!(transition.node, victim);
        assert_eq!(
            transition.name.as_ref().map(|name| name.as_str()),
            Some("n3")
        );
        let by = transition.by_name.as_ref().map(|name| name.as_str());
        assert!(matches!(by, Some("n1" | "n2")), "{transition:?}");
    }
    // A node that has not heard from the other one takes its verdict back while that one only suspects the member.
    cluster.until_members(2).await?;
    let listed = cluster[0].run(&["members"]).await?;
    let listed = listed.done()?;
    let line = listed.lines().find(|line| line.starts_with("n3 "));
    assert!(
        line.is_some_and(|line| line.contains(" down by n")),
        "{listed}"
    );

    cluster[2].start()?;
    cluster.until_members(3).await?;
    let returned = programs.transition(MemberEventKind::Returned).await?;
    assert_eq!(returned.state, Some(MemberState::Alive));
    assert!(returned.boot > down.boot);
    as_text.interrupt().await?;
    programs.interrupt().await?;

    // A watch can continue from the last revision of an earlier one. With a revision that is too old, it reports the gap
    // and lists all members.
    let from = down.revision.context("no revision")?.to_string();
    let args = ["members", "--watch", "--json", "--from", &from];
    let mut resumed = Following::of(&cluster[0], &args)?;
    assert_eq!(
        resumed
            .transition(MemberEventKind::Returned)
            .await?
            .revision,
        returned.revision
    );
    let mut late = Following::of(&cluster[0], &["members", "--watch", "--from", "1"])?;
    late.until(|line| line.contains("changes were missed; current members"))
        .await?;
    late.until(|line| line.starts_with("n3 ")).await?;
    resumed.interrupt().await?;
    late.interrupt().await?;

    check_history(&cluster, victim).await?;
    cluster.end().await
}

#[tokio::test]
async fn watch_has_the_name_in_each_event_and_labels_on_request() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 1).await?;
    let args = ["members", "--watch", "--json"];
    let mut watch = Following::of(&cluster[0], &args)?;
    let mut released = cluster[0].client().watch_members(None).await?;
    watch.until(|line| line.contains("synced")).await?;

    cluster.join().await?;
    let joined = watch.transition(MemberEventKind::Joined).await?;
    cluster[1].run_line("node label role=db").await?.done()?;
    assert_eq!(watch.labels().await?, "n2: role=db");
    cluster[1].run_line("node label role-").await?.done()?;
    assert_eq!(watch.labels().await?, "n2: ");

    let from = joined.revision.context("no revision")?.to_string();
    let mut resumed = Following::of(&cluster[0], &[&args[..], &["--from", &from]].concat())?;
    assert_eq!(resumed.labels().await?, "n2: ");

    // The member loses a label while it is down.
    cluster[1].stop().await?;
    let mut up = cluster[1].up();
    up.args(["--label", "zone=a"]);
    cluster[1].start_as(up)?;
    assert_eq!(watch.labels().await?, "n2: zone=a");
    cluster[1].kill().await?;
    watch.transition(MemberEventKind::Down).await?;
    cluster[1].start()?;
    assert_eq!(watch.labels().await?, "n2: ");

    cluster[1].kill().await?;
    cluster[0].client().member_remove("n2", true).await?;
    loop {
        let event = timeout(REPORTED_WITHIN, released.next()).await?;
        if let MemberEvent::Transition(found) = event.context("the watch has ended")?? {
            assert!(found.name.is_some(), "{found:?}");
            if found.what == MemberEventKind::Left {
                break;
            }
        }
    }

    cluster[0].stop().await?;
    cluster[0].start()?;
    cluster.until_members(1).await?;
    let mut restarted = Following::of(&cluster[0], &args)?;
    restarted
        .until(|line| line.contains(r#""name":"n2""#))
        .await?;
    cluster.end().await
}

#[tokio::test]
async fn first_list_after_a_restart_has_the_labels_of_all_live_members() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 2).await?;
    for at in 0..2 {
        cluster[at].run_line("node label role=db").await?.done()?;
    }
    // With an entry, the node publishes its own labels only after an answer of the leader.
    cluster.create_network(0, "app").await?;
    cluster[1].run_line("table put app t k v").await?.done()?;
    cluster[1].stop().await?;

    cluster[1].start()?;

    let first = async {
        loop {
            if let Ok(members) = cluster[1].client().members().await {
                return members;
            }
        }
    };
    let members = timeout(REPORTED_WITHIN, first).await?;
    for member in members
        .iter()
        .filter(|member| member.state == MemberState::Alive)
    {
        assert_eq!(member.labels.get("role"), Some("db"), "{members:?}");
    }
    cluster.end().await
}

#[tokio::test]
async fn table_watch_names_an_owner_that_has_joined_later() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 1).await?;
    cluster.create_network(0, "app").await?;
    let mut watch = Following::of(&cluster[0], &["table", "watch", "app", "t"])?;
    watch.until(|line| line.contains("synced")).await?;

    cluster.join().await?;
    cluster[1].run_line("table put app t k v").await?.done()?;

    let created = watch.until(|line| line.contains("created")).await?;
    assert!(created.contains("(n2)"), "{created}");
    cluster.end().await
}

/// Checks the history of `victim`, which was killed and has returned.
async fn check_history(cluster: &Cluster, victim: NodeId) -> anyhow::Result<()> {
    let shown = cluster[0].run(&["debug", "member", "n3", "--json"]).await?;
    let detail: MemberDetail = shown.json()?;
    let whats: Vec<MemberEventKind> = detail.history.iter().map(|one| one.what).collect();
    let ends_so = [
        MemberEventKind::Suspected,
        MemberEventKind::Down,
        MemberEventKind::Returned,
    ];
    assert!(whats.ends_with(&ends_so), "{whats:?}");
    let last = detail.member.last.map(|last| last.what);
    assert_eq!(last, Some(MemberEventKind::Returned));
    assert_eq!(detail.member.state, MemberState::Alive);
    let by_id = cluster[0]
        .run(&["debug", "member", &victim.to_string()])
        .await?;
    for reported in ["suspected", "down", "returned"] {
        assert!(by_id.done()?.contains(reported), "{}", by_id.stdout);
    }
    let own = cluster[0].run(&["debug", "member", "n1", "--json"]).await?;
    assert_eq!(
        own.json::<MemberDetail>()?.history[0].why,
        MemberEventCause::Started
    );
    let unknown = cluster[0].run(&["debug", "member", "nobody"]).await?;
    unknown.refused(4, &["the cluster has no member nobody"])?;
    Ok(())
}

#[tokio::test]
async fn watch_can_be_interrupted_while_events_arrive() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 2).await?;
    let mut watches = Vec::new();
    for _ in 0..8 {
        let mut watch = Following::of(&cluster[0], &["members", "--watch"])?;
        watch.until(|line| line.starts_with("n2 ")).await?;
        watch.signal(Signal::SIGSTOP)?;
        watches.push(watch);
    }
    cluster[1].stop().await?;
    cluster[1].start()?;
    cluster.until_members(2).await?;

    // The events and the signal are processed together.
    for watch in &watches {
        watch.signal(Signal::SIGINT)?;
        watch.signal(Signal::SIGCONT)?;
    }

    for watch in watches {
        watch.interrupted().await?;
    }
    cluster.end().await
}

#[tokio::test]
async fn members_are_listed_with_their_round_trip_time() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 2).await?;

    cluster
        .until_on(&[0], "n2 was probed", async |node| {
            let listed = node.run(&["members", "--json"]).await?;
            let members: Vec<Member> = listed.json()?;
            let other = members.iter().find(|member| !member.ours);
            let other = other.context("the node knows no other member")?;
            let probed = other.rtt_us.is_some_and(|rtt| rtt > 0) && other.health.direct > 0;
            assert!(other.since_ms > 0 && other.version.is_some());
            Ok(Observation::when(probed, || format!("{other:?}")))
        })
        .await?;
    cluster.end().await
}

#[tokio::test]
async fn membership_settings_are_applied_shown_and_validated() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let at = cluster.add()?;
    for (given, reported) in [
        (
            "suspect-for=1h",
            "suspect-for=1h is out of range: 50ms to 10m",
        ),
        ("patience=1h", "unknown membership setting \"patience\""),
        ("copies=many", "expected a number"),
    ] {
        let mut up = cluster[at].up();
        up.args(["--init", "--membership", given]);
        let ran = run(up.into(), b"").await?;
        assert_eq!(ran.code, Some(2), "{given}: {}", ran.stderr);
        assert!(ran.stderr.contains(reported), "{given}: {}", ran.stderr);
    }
    let mut up = cluster[at].up();
    up.args(["--init", "--membership", "probe-period=200ms"]);
    let narrow = "membership: probe-timeout=150ms is out of range: 5ms to 100ms (at most half of probe-period)";
    run(up.into(), b"").await?.refused(2, &[narrow])?;

    let mut up = cluster[at].up();
    up.args([
        "--init",
        "--membership",
        "probe-period=500ms,suspect-for=900ms",
    ]);
    cluster[at].start_as(up)?;
    cluster[at].until_ready().await?;

    let shown = cluster[at].run(&["debug", "membership", "--json"]).await?;
    let membership: MembershipSettings = shown.json()?;
    let figure = |name: &str| {
        let mut figures = membership.figures.iter();
        let found = figures.find(|figure| figure.name == name);
        found.map(|figure| (figure.value.as_str(), figure.default.as_str()))
    };
    assert_eq!(figure("probe-period"), Some(("500ms", "1s")));
    assert_eq!(figure("suspect-for"), Some(("900ms", "700ms")));
    assert_eq!(figure("copies"), Some(("2", "2")));
    assert_eq!(membership.nodes, 1);
    let table = cluster[at].run(&["debug", "membership"]).await?;
    assert!(table.done()?.starts_with("profile lan, for 1 nodes"));
    cluster.end().await
}

/// A running command and its output.
struct Following {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Following {
    fn of(node: &Node, args: &[&str]) -> anyhow::Result<Self> {
        let mut command = tokio::process::Command::from(node.weft());
        command
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn()?;
        let stdout = child.stdout.take().context("no standard output")?;
        let lines = BufReader::new(stdout).lines();
        Ok(Self { child, lines })
    }

    async fn until(&mut self, is_it: impl Fn(&str) -> bool) -> anyhow::Result<String> {
        let reported = timeout(REPORTED_WITHIN, async {
            loop {
                let line = self.lines.next_line().await?;
                let line = line.context("the command has exited")?;
                if is_it(&line) {
                    return anyhow::Ok(line);
                }
            }
        });
        reported.await.context("timeout: no matching output")?
    }

    /// Waits for a transition of this type. Each line is one event.
    async fn transition(&mut self, what: MemberEventKind) -> anyhow::Result<Transition> {
        loop {
            let line = self.until(|_| true).await?;
            match serde_json::from_str(&line)? {
                MemberEvent::Transition(found) if found.what == what => return Ok(found),
                MemberEvent::Transition(_)
                | MemberEvent::Member(_)
                | MemberEvent::Synced { .. }
                | MemberEvent::Lagged => {}
            }
        }
    }

    /// Waits for changed labels, and returns them with the name of the member.
    async fn labels(&mut self) -> anyhow::Result<String> {
        loop {
            let line = self.until(|_| true).await?;
            if let ExtendedMemberEvent::Labels(changed) = serde_json::from_str(&line)? {
                return Ok(format!("{}: {}", changed.name, changed.labels));
            }
        }
    }

    /// Interrupts the command as with Ctrl-C.
    async fn interrupt(self) -> anyhow::Result<()> {
        self.signal(Signal::SIGINT)?;
        self.interrupted().await
    }

    /// Waits until the command has ended after a signal, and checks its exit code.
    async fn interrupted(mut self) -> anyhow::Result<()> {
        let ended = timeout(REPORTED_WITHIN, self.child.wait()).await??;
        ensure!(ended.success(), "the command exited with {ended}");
        Ok(())
    }

    fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let pid = self.child.id().context("the command has exited")?;
        Ok(kill(Pid::from_raw(pid.try_into()?), signal)?)
    }
}
