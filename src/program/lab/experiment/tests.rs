//! Tests of descriptions, and of experiments in the simulator.

use weft_core::netdb::Delivery;

use super::*;

#[test]
fn examples_run_on_each_target_that_has_their_workload() {
    for (name, text) in EXAMPLES {
        for target in [Target::Local, Target::Compose, Target::Sim] {
            let is_refused = (name == "join" && target == Target::Compose)
                || (text.contains("paper =") && target != Target::Sim);
            assert_eq!(plan(text, target).is_err(), is_refused, "{name} {target:?}");
        }
    }
}

#[test]
fn sweep_replaces_values_in_the_order_of_the_file() {
    let text = "[cluster.settings.gossip]\nfan-out = 3\n[[fault]]\ntype = 'delay'\ndelay = '9ms'\njitter = '1ms'\n\
                [sweep]\ngossip.fan-out = [4, 0]\n'gossip.direct-up-to' = [7]\ndelay = ['0ms', '5ms']\nloss = ['1%']";

    let plan = plan(text, Target::Local).unwrap();

    assert_eq!(
        plan.swept,
        ["gossip.fan-out", "gossip.direct-up-to", "delay", "loss"]
    );
    let cells = Vec::from_iter(
        plan.cells
            .iter()
            .map(|cell| format!("{}; {}", cell.settings, cell.describe_faults())),
    );
    assert_eq!(cells.len(), 4);
    assert_eq!(
        cells[0],
        "gossip.direct-up-to=7, gossip.fan-out=4; loss 1 %"
    );
    assert_eq!(
        cells[3],
        "gossip.direct-up-to=7, gossip.fan-out=0; delay 5 ± 1 ms, loss 1 %"
    );
}

#[test]
fn error_names_the_line_and_the_key() {
    let cases = [
        (
            Target::Local,
            "[cluster]\nnodes = [3, 4]",
            "`nodes` must be a number from 3 to 200; a list belongs into [sweep]",
        ),
        (Target::Local, "[cluster]\nnat = 3", "`nat` must be a list"),
        (
            Target::Local,
            "[cluster]\nnat = [1]",
            "node 1 cannot be behind NAT",
        ),
        (
            Target::Local,
            "[sweep]\nnat = [[], [6]]",
            "there is no node 6",
        ),
        (
            Target::Local,
            "[cluster]\nrandom-ports = true",
            "`random-ports` needs a line",
        ),
        (
            Target::Local,
            "[cluster]\nnat = [2]\nsettings.dataplane = 'none'",
            "nodes behind NAT need the kernel data plane",
        ),
        (
            Target::Local,
            "[cluster]\nnat = [4, 5]\n[workload]\ntype = 'catch-up'",
            "nodes 4 and 5 are measured together",
        ),
        (
            Target::Compose,
            "[cluster]\nnat = [2]",
            "the Compose cluster cannot execute `nat`",
        ),
        (Target::Local, "[sweep]\nnodes = 3", "`nodes` needs a list"),
        (
            Target::Local,
            "[sweep]\nnodes = [3, 3]",
            "`nodes` has a value twice",
        ),
        (
            Target::Local,
            "[sweep]\nnode = [3]",
            "invalid setting `node`",
        ),
        (
            Target::Local,
            "[sweep]\ngossip.fan-out = [1, 9]",
            "invalid setting `gossip.fan-out`",
        ),
        (
            Target::Local,
            "[sweep]\nloss = [10]",
            "expected a percentage",
        ),
        (
            Target::Local,
            "[cluster.settings]\nname = 'a'",
            "the setting `name` cannot be changed",
        ),
        (
            Target::Local,
            "[workload]\ntype = 'flood'",
            "unknown variant `flood`",
        ),
        (
            Target::Local,
            "[workload]\nrate = 5\ntype = 'join'",
            "the workload join has no `rate`",
        ),
        (
            Target::Local,
            "[workload]\ncount = 10000",
            "invalid workload",
        ),
        (
            Target::Local,
            "[[fault]]\nfor = '1s'\ntype = 'loss'",
            "an experiment has no `for`",
        ),
        (
            Target::Local,
            "\nrequire = ['p99 > 1s']",
            "expected a threshold",
        ),
        (
            Target::Sim,
            "\nswep = 1",
            "unknown field `swep`, expected one of `title`, `repetitions`, `seed`, `paper`, `require`, `cluster`, `workload`, `fault`, `sweep`",
        ),
        (Target::Sim, "\nseed = -1", "`seed` must be a number"),
        (
            Target::Sim,
            "\npaper = 'swim'",
            "this paper needs the workload detection",
        ),
        (
            Target::Local,
            "\npaper = 'epidemic'",
            "only the simulator can repeat",
        ),
        (
            Target::Local,
            "[workload]\ntype = 'slow-members'",
            "only the simulator can execute",
        ),
        (
            Target::Sim,
            "[workload]\nslow = 4\ntype = 'slow-members'",
            "`slow` must be a number from 0 to 3",
        ),
        (
            Target::Sim,
            "[workload]\ntimeout = '1.5ms'",
            "expected a whole number of milliseconds",
        ),
        (
            Target::Sim,
            "[sweep]\njitter = ['1ms']",
            "`jitter` can be swept only with",
        ),
        (
            Target::Compose,
            "[workload]\ntype = 'join'",
            "the Compose cluster cannot execute `workload.type`",
        ),
        (
            Target::Compose,
            "[[fault]]\ntype = 'full-disk'\nnodes = 1",
            "`full-disk` is not possible",
        ),
        (
            Target::Sim,
            "[workload]\ntype = 'endpoints'",
            "the simulator cannot execute `workload.type`",
        ),
        (
            Target::Sim,
            "[cluster.settings]\nkey-rotation = '1m'",
            "the simulator cannot execute `key-rotation`",
        ),
        (
            Target::Sim,
            "[[fault]]\nnodes = 'leader'\ntype = 'kill'",
            "the simulator cannot execute `fault.nodes`",
        ),
    ];

    for (target, text, expected) in cases {
        let error = plan(text, target).err().unwrap().with_line(text);
        assert!(
            error.starts_with(&format!("line 2: {expected}")),
            "{text}: {error}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_of_the_gossip_change_how_entries_arrive() {
    let text = "repetitions = 1\n[cluster]\nnodes = 30\n[workload]\ncount = 10\n[cluster.settings]\ngossip.ring-neighbours = 0\n\
                [sweep]\ngossip.direct-up-to = [0, 30]\ngossip.fan-out = [0, 4]";

    let result = simulate(text).await;

    let share = |cell: usize, delivery| {
        result.cells[cell]
            .analysis
            .deliveries
            .get(&delivery)
            .map_or(0.0, |count| *count as f64 / 290.0)
    };
    assert!(share(0, Delivery::Pulled) > 0.9);
    assert!(share(1, Delivery::Forwarded) > 0.6);
    assert_eq!(share(2, Delivery::Direct), 1.0);
    let [without, with] =
        [0, 1].map(|cell| result.cells[cell].analysis.measured.all_ms.quantile(0.5));
    assert!(with < without);
}

#[tokio::test(flavor = "multi_thread")]
async fn late_response_to_a_pull_is_not_taken_for_a_push() {
    let text = "repetitions = 1\n[cluster.settings.gossip]\ndirect-up-to = 0\nfan-out = 0\nring-neighbours = 0\n\
        [workload]\ncount = 20\n[[fault]]\ntype = 'delay'\ndelay = '150ms'\njitter = '100ms'";

    let result = simulate(text).await;

    let deliveries = &result.cells[0].analysis.deliveries;
    assert_eq!(
        deliveries.keys().min(),
        Some(&Delivery::Pulled),
        "{deliveries:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn each_workload_measures_the_nodes_that_its_faults_leave() {
    for (workload, arrivals) in [
        ("convergence", 2 * 5),
        ("detection", 2 * 5),
        ("join", 2 * 6),
        ("catch-up", 2 * 3),
    ] {
        let text = format!(
            "repetitions = 1\n[cluster]\nnodes = 9\n[workload]\ntype = '{workload}'\ncount = 2\n\
             [[fault]]\ntype = 'partition'\nnodes = [1, 2]\n[[fault]]\ntype = 'kill'\nnodes = 9"
        );

        let result = simulate(&text).await;

        let cell = &result.cells[0];
        assert_eq!(cell.error, None, "{workload}");
        assert_eq!(
            (cell.arrivals().count(), cell.analysis.measured.missing),
            (arrivals, 0),
            "{workload}"
        );
        assert!(
            cell.arrivals()
                .all(|arrival| (3..=8).contains(&arrival.node) && arrival.delay() > 0.0),
            "{workload}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn comparison_marks_other_conditions_and_repetitions_that_differ() {
    let text = "repetitions = 2\n[workload]\ncount = 3\n[sweep]\nnodes = [3]";
    let earlier = simulate(text).await;
    let mut result = simulate(&format!(
        "[cluster.settings]\nprofile = 'wan'\n[workload]{}",
        text.split_once("[workload]").unwrap().1
    ))
    .await;
    result.cells[0].repetitions[0]
        .changes
        .iter_mut()
        .flatten()
        .for_each(|arrival| arrival.delay_ms = Some(500.0));

    result.analyse(&[], Some(&earlier));

    let printed = terminal::show(&result);
    for part in [
        "(!)",
        "the setting was \"defaults\", and is \"profile=wan\"",
        "the repetitions differ widely",
    ] {
        assert!(printed.contains(part), "{printed}");
    }
    assert!(
        result
            .incomparable(&simulate("[workload]\ncount = 1").await)
            .is_some()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn comparison_ignores_the_order_of_the_swept_keys() {
    let earlier = simulate("repetitions = 1\n[sweep]\ncount = [2]\nnodes = [3]").await;
    let mut result = simulate("repetitions = 1\n[sweep]\nnodes = [3]\ncount = [2]").await;

    result.analyse(&[], Some(&earlier));

    assert_eq!(result.incomparable(&earlier), None);
    assert!(result.cells[0].analysis.earlier.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn swept_delay_and_jitter_keep_their_fractions() {
    let result =
        simulate("repetitions = 1\n[sweep]\njitter = ['0.1ms']\ndelay = ['1ms', '1.4ms']").await;

    let [whole, fraction] = [0, 1].map(|cell| {
        result.cells[cell]
            .analysis
            .measured
            .all_ms
            .quantile(0.5)
            .unwrap()
    });
    assert_eq!(result.cells[1].faults, "delay 1.4 ± 0.1 ms");
    assert!(
        (0.3..0.5).contains(&(fraction - whole)),
        "{whole} {fraction}"
    );
}

#[test]
fn workload_that_exhausts_the_memory_is_refused() {
    let text = "repetitions = 1\n[cluster]\nnodes = 100\n[workload]\ntype = 'catch-up'\ncount = 10000\nsize = 65536";
    let mut plan = plan(text, Target::Sim).unwrap();
    // Enough for any machine that runs this test.
    plan.cells[0].nodes = 100_000;

    let error = check_memory(&plan, Target::Sim).unwrap_err().to_string();

    assert!(
        error.starts_with("100000 nodes with 10000 entries need about"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn other_seeds_give_other_delays_within_the_noise_and_a_slower_link_is_worse() {
    let run = async |seed: u32, delay| {
        simulate(&format!(
            "seed = {seed}\n[workload]\ncount = 20\n[[fault]]\ntype = 'delay'\ndelay = '{delay}'"
        ))
        .await
    };
    let earlier = run(1, "5ms").await;
    let compare = async |seed, delay| {
        let mut result = run(seed, delay).await;
        result.analyse(&[], Some(&earlier));
        (
            result.cells[0].repetitions[0].until_all_in_order(),
            terminal::show(&result),
        )
    };

    let (same, _) = compare(1, "5ms").await;
    let (other, noise) = compare(2, "5ms").await;
    let (_, slower) = compare(2, "8ms").await;

    let mut repetitions = earlier.cells[0].repetitions.iter();
    assert_eq!(same, earlier.cells[0].repetitions[0].until_all_in_order());
    assert!(repetitions.all(|sample| sample.until_all_in_order() != other));
    assert!(noise.contains(")  within the noise"), "{noise}");
    assert!(slower.contains("(!)  worse"), "{slower}");
    assert!(noise.contains("MAX") && !noise.contains("P99"), "{noise}");
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_failures_do_not_keep_the_phase_of_the_probes() {
    let result = simulate(&example_with(
        "swim",
        "repetitions = 1",
        "count = 100",
        "nodes = [8]",
    ))
    .await;

    // A suspicion begins at the end of a period.
    let times = &result.cells[0].repetitions[0].first_suspicions_ms;
    let mut tenths = [0; 10];
    for time in times.iter().flatten() {
        tenths[(time % 1_000.0 / 100.0) as usize] += 1;
    }
    assert!(
        tenths.iter().all(|count| (2..=20).contains(count)),
        "{tenths:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; .ci/run runs it"]
async fn swim_has_the_same_detection_time_and_load_in_a_larger_cluster() {
    let result = simulate(&example_with(
        "swim",
        "repetitions = 3",
        "count = 15",
        "nodes = [8, 24]",
    ))
    .await;

    for cell in &result.cells {
        let [detection, load] = [0, 1].map(|at| cell.analysis.paper[at].mean.unwrap());
        assert!(
            (1.4..2.3).contains(&detection) && (1.8..2.4).contains(&load),
            "{detection} {load}"
        );
    }
    let page = html::render(&result);
    assert!(page.contains("Motivala") && page.contains("published</span>"));
    assert!(!page.contains("another protocol"));
}

#[tokio::test(flavor = "multi_thread")]
async fn result_says_what_it_has_not_measured() {
    let text = "paper = 'epidemic'\nrepetitions = 1\nrequire = ['p99 < 1s']\nworkload.count = 1";

    let shown = terminal::show(&simulate(text).await);

    for part in [
        "another protocol",
        "compared with the maximum",
        "1 of each cell",
    ] {
        assert!(shown.contains(part), "{shown}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; .ci/run runs it"]
async fn epidemic_needs_few_more_rounds_in_a_larger_cluster() {
    let result = simulate(&example_with(
        "epidemic",
        "repetitions = 1",
        "count = 10",
        "nodes = [16, 128]\ngossip.fan-out = [2]",
    ))
    .await;

    let [small, large] = [0, 1].map(|cell| result.cells[cell].analysis.paper[0].mean.unwrap());
    assert!(small < large && large < 2.5 * small, "{small} {large}");
    assert!(result.cells[1].analysis.measured.messages > Some(2.0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; .ci/run runs it"]
async fn protection_lowers_the_false_reports_of_slow_members() {
    let text = "paper = 'lifeguard'\nrepetitions = 1\n[cluster]\nnodes = 16\n[workload]\ntype = 'slow-members'\n\
                [sweep]\nslow = [0, 4]\nprotection = [false, true]";

    let result = simulate(text).await;

    let [healthy, _, without, with] =
        [0, 1, 2, 3].map(|cell| &result.cells[cell].analysis.paper[0]);
    assert_eq!(healthy.mean, Some(0.0));
    assert!(
        with.mean.map(|count| 2.0 * count) < without.mean,
        "{with:?} {without:?}"
    );
    assert!(without.published.is_none() && with.published < without.mean);
    let reports = result.cells[2].repetitions[0].false_reports.unwrap();
    let columns = format!(",{},{}", reports.of_healthy, reports.of_slow);
    let text = csv::render(&result);
    let mut rows = text.lines();
    assert!(rows.next().unwrap().ends_with(",healthy_down,slow_down"));
    assert!(
        rows.any(|row| row.starts_with("4,false,") && row.ends_with(&columns)),
        "{text}"
    );
}

/// Returns an example with another line for `repetitions` and `count`, and another sweep.
fn example_with(name: &str, repetitions: &str, count: &str, sweep: &str) -> String {
    let (_, text) = EXAMPLES.iter().find(|(known, _)| *known == name).unwrap();
    let lines = text.split_once("[sweep]").unwrap().0.lines();
    let lines = lines.map(|line| match line.split(' ').next() {
        Some("repetitions") => repetitions,
        Some("count") => count,
        _ => line,
    });
    format!("{}\n[sweep]\n{sweep}", Vec::from_iter(lines).join("\n"))
}

fn plan(text: &str, target: Target) -> Result<ExperimentPlan, files::TomlError> {
    let file = TomlFile {
        path: "e.toml".into(),
        text: text.to_owned(),
    };
    ExperimentPlan::read(&file, target)
}

async fn simulate(text: &str) -> ExperimentResult {
    let plan = plan(text, Target::Sim).unwrap();
    let mut result = ExperimentResult::new(&plan, Target::Sim, 0);
    for cell in &plan.cells {
        let mut samples = CellResult::new(cell);
        let ran = simulated::run(
            cell,
            plan.repetitions,
            &mut |sample| samples.repetitions.push(sample),
            &CancellationToken::new(),
        )
        .await;
        samples.error = ran.err().map(|error| error.to_string());
        result.cells.push(samples);
    }
    result.analyse(&[], None);
    result
}
