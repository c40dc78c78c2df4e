//! Command line: one file for each group of commands. All commands except `secret`, `init`, `up`, `cluster recover`, `doctor`, `docker`, `demo`,
//! `compose`, `chaos`, `experiment`, `driver check`, `sim`, `version`, `man` and `completion` are clients of the control API.

mod args;
mod bundle;
mod cluster;
mod cni;
mod consistency;
mod daemon_process;
mod debug;
mod docker;
mod doctor;
mod driver;
mod encryption;
mod endpoint;
mod error;
mod init;
mod ipam;
mod lab;
mod members;
mod network;
mod plugin;
mod policy;
mod prune;
mod secret_file;
mod service;
mod service_unit;
mod several;
mod status;
mod status_all;
mod table;
mod trace;
mod transitions;
mod trust;
mod up;
mod web;

use std::{io, path::PathBuf, process::ExitCode};

use clap::CommandFactory;
use weft_api::client::Client;
use weft_containers::podman_health as podman;
use weft_daemon::{
    config::{HostDefaults, Layer},
    engine_cleanup,
};
use weft_dns as dns;
use weft_lab::{
    chaos, conformance,
    local::{self, Isolation},
    sim,
};
use weft_output as output;

use self::{
    args::{Args, Command, DriverCommand, ExperimentCommand, TargetArg},
    daemon_process::Supervisor,
    error::CliError,
    output::Output,
};

/// Maximum number of threads for blocking operations; further operations wait. The data file has one writer at a time, so a low
/// limit only saves memory. Above one, reads need not wait for all writes while the disk is slow.
const BLOCKING_MAX: usize = 16;

/// Parses the arguments, runs the command, and returns the exit code.
pub fn run() -> ExitCode {
    run_with_commit(None)
}

/// As [`run`], in a program that knows the commit from which it was built. `weft version` prints it.
pub fn run_with_commit(commit: Option<&str>) -> ExitCode {
    // A container runtime passes no arguments, which would print the help.
    if let Some(answered) = cni::answer_if_called() {
        return answered;
    }
    // Only Weft starts these processes, so they are not in the help.
    if std::env::args_os().skip(1).eq([weft_wireguard::ARGUMENT]) {
        return weft_wireguard::run().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if std::env::args_os().skip(1).eq([dns::process::ARGUMENT]) {
        return dns::process::run().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if std::env::args_os().skip(1).eq([weft_ports::ARGUMENT]) {
        return weft_ports::run().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if std::env::args_os().skip(1).eq([podman::ARGUMENT]) {
        return podman::follow().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if std::env::args_os().skip(1).eq([engine_cleanup::ARGUMENT]) {
        return engine_cleanup::run().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if std::env::args_os().skip(1).eq([local::watchdog::ARGUMENT]) {
        return local::watchdog::run().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if std::env::args_os()
        .nth(1)
        .is_some_and(|word| word == local::light::ARGUMENT)
    {
        up::log::start_plain();
        let ended = local::light::run().inspect_err(|error| tracing::error!("{error:#}"));
        return ended.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    // Other commands may have this word as a value. They only start a little later.
    if std::env::args_os().any(|argument| argument == "up") {
        up::reexec::use_one_heap();
    }
    let args = match args::usage::parse() {
        Ok(args) => args,
        Err(code) => return code,
    };
    let json = args.global.json;
    let starts_nodes = matches!(
        args.command,
        Command::Demo { .. }
            | Command::Driver(DriverCommand::Check(_))
            | Command::Experiment(ExperimentCommand::Run {
                target: TargetArg::Local,
                ..
            })
    ) || matches!(&args.command, Command::Chaos(chaos) if chaos.compose.is_none());
    let is_service =
        matches!(args.command, Command::Up(_)) && Supervisor::find() == Some(Supervisor::Systemd);
    // Before the demo leaves its mount namespace: if that ends, the kernel reports the path without its mount point.
    let program = std::env::current_exe();
    // Before the runtime starts threads: only a process with one thread can enter a user namespace.
    let isolated = if starts_nodes {
        local::isolate()
    } else {
        Ok(())
    };
    let done = tokio::runtime::Builder::new_multi_thread()
        .max_blocking_threads(BLOCKING_MAX)
        .enable_all()
        .build()
        .map_err(CliError::Output)
        // Boxed: otherwise the runtime contains three copies of all commands, 0.3 MB.
        .and_then(|runtime| runtime.block_on(Box::pin(dispatch(args, commit, program, isolated))));
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if let Some(report) = error.report(json) {
                print_report(report, json);
            }
            ExitCode::from(match is_service {
                true => error.service_exit(),
                false => error.exit_code(),
            })
        }
    }
}

fn print_report(report: String, json: bool) {
    let report = if json {
        report
    } else {
        service_unit::with_hint(report)
    };
    let prefix =
        up::journal::is_standard_error().then(|| up::journal::prefix(tracing::Level::ERROR));
    for line in report.lines() {
        output::print_error(&format!("{}{line}", prefix.unwrap_or_default()));
    }
}

async fn dispatch(
    args: Args,
    commit: Option<&str>,
    program: io::Result<PathBuf>,
    isolated: Isolation,
) -> Result<(), CliError> {
    let global = args.global;
    let output = Output::new(global.json);
    let socket = || {
        global
            .socket
            .clone()
            .unwrap_or_else(|| HostDefaults::here().client_socket())
    };
    // With `--json`, standard error has only the error object.
    let notice = (!global.json).then_some(output::print_notice as fn(&str));
    let client = || Client::new(socket()).with_wait_notice(notice);
    match args.command {
        Command::Init(args) => init::run(args, &global, output).await,
        Command::Up(args) => up::run(*args, &global, output).await,
        Command::Secret => trust::secret(output),
        Command::Leave { force } => status::leave(&client(), output, force).await,
        Command::Token { rotate } => status::token(&client(), output, rotate).await,
        Command::Status { check, all: true } => status_all::run(&client(), output, check).await,
        Command::Status { check, all: false } => status::status(&client(), output, check).await,
        Command::Doctor {
            config,
            data_dir,
            docker,
        } => {
            let given = Layer {
                data_dir,
                docker,
                ..Layer::default()
            };
            doctor::run(&client(), output, given, config.as_deref()).await
        }
        Command::Trace(args) => trace::run(&client(), output, args).await,
        Command::Web(args) => web::run(client().with_wait_notice(None), output, args).await,
        Command::Members { watch: true, from } => transitions::watch(&client(), output, from).await,
        Command::Members { watch: false, .. } => members::list(&client(), output).await,
        Command::Network(command) => network::run(&client(), output, command).await,
        Command::Endpoint(command) => endpoint::run(&client(), output, command).await,
        Command::Service(command) => service::run(&client(), output, command).await,
        Command::Policy(command) => policy::run(&client(), output, command).await,
        Command::Host(command) => service::host(&client(), output, command).await,
        Command::Driver(DriverCommand::Ls) => driver::list(&client(), output).await,
        Command::Driver(DriverCommand::Inspect { driver }) => {
            driver::inspect(&client(), output, &driver).await
        }
        Command::Driver(DriverCommand::Check(args)) => {
            Ok(Box::pin(conformance::run(output, args.into(), program?, isolated)).await?)
        }
        Command::Plugin(command) => plugin::run(&client(), output, command).await,
        Command::Cni(command) => cni::run(&client(), output, command).await,
        Command::Ipam(command) => ipam::run(&client(), output, command).await,
        Command::Table(command) => table::run(&client(), output, command).await,
        Command::Keys(command) => trust::keys(&client(), output, command).await,
        Command::Node(command) => trust::node(&client(), output, command).await,
        Command::Docker(command) => docker::run(output, command),
        Command::Cluster(command) => cluster::run(&client(), output, command).await,
        Command::Debug(command) => debug::run(&client(), output, command).await,
        // It has a progress bar.
        Command::Bench(command) => {
            lab::bench(&client().with_wait_notice(None), output, command).await
        }
        Command::Sim(args) => Ok(sim::run(args.into(), output).await?),
        Command::Demo { nodes, keep, web } => {
            lab::demo(output, nodes, keep, web, program?, isolated).await
        }
        Command::Compose(command) => lab::compose(output, command, &program?).await,
        Command::Chaos(args) => {
            let trust = match (args.allocator, args.secret) {
                (true, _) => Some(chaos::ChaosTrust::SecretWithAllocator),
                (false, true) => Some(chaos::ChaosTrust::Secret),
                (false, false) => None,
            };
            let light = args.light.unwrap_or_default();
            Ok(Box::pin(chaos::run_with(
                output,
                args.into(),
                trust,
                light,
                program?,
                isolated,
            ))
            .await?)
        }
        Command::Experiment(command) => {
            Box::pin(lab::experiment(output, command, program?, isolated)).await
        }
        Command::Version => {
            let version = env!("CARGO_PKG_VERSION");
            let build = if cfg!(debug_assertions) {
                "debug"
            } else {
                "release"
            };
            let value = serde_json::json!({ "version": version, "commit": commit, "build": build });
            Ok(output.answer(&value, |_| match commit {
                Some(commit) => format!("weft {version} ({commit:.7})"),
                None => format!("weft {version}"),
            })?)
        }
        Command::Man { directory } => {
            std::fs::create_dir_all(&directory)?;
            clap_mangen::generate_to(Args::command(), &directory)?;
            if output.is_json() {
                output.answer(
                    &serde_json::json!({ "directory": directory.to_string_lossy() }),
                    |_| String::new(),
                )?;
            }
            Ok(())
        }
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Args::command(), "weft", &mut script);
            Ok(output.bytes(&script)?)
        }
    }
}
