//! `coracle server`, `coracle agent` and `coracle show-config`: from the configuration to a running process, or to its description.

use std::process::ExitCode;

use clap::{Args, Parser};
use coracle_common::findings::Code;
use coracle_node::disk::Disk;
use coracle_node::lock::DataDirLock;
use coracle_node::service_watchdog;

use super::args::Cli;
use super::client::print_line;
use super::instance::Lookup;
use super::invocation::Invocation;
use super::{logging, restart_check, runtime, stopped};
use crate::configuration::flags::{node, node_identity, standard_dirs};
use crate::configuration::{Checked, Configuration, HelpRequest, Role, named_files, process_environment};

/// `coracle show-config`.
#[derive(Debug, Args)]
pub struct ShowConfigArgs {
    /// Command whose configuration is validated
    #[arg(value_enum)]
    pub role: Role,
    /// Flags of `coracle server` or `coracle agent`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAGS")]
    pub flags: Vec<String>,
}

/// Runs a server or an agent until it is stopped.
pub fn run(role: Role, arguments: &[String]) -> anyhow::Result<ExitCode> {
    serve(role, arguments).inspect_err(|error| {
        // `--help` is such an error, too.
        if !error.is::<clap::Error>()
            && let Some(data_dir) = crate::configuration::intended_data_dir(role, arguments)
        {
            stopped::record(&data_dir, error);
        }
    })
}

fn serve(role: Role, arguments: &[String]) -> anyhow::Result<ExitCode> {
    // It comes first, because the timeout already runs and everything below may wait for a slow disk.
    service_watchdog::start()?;
    let mut configuration = load(role, arguments)?;
    let node = configuration.node_args()?;
    super::install::require_disk(&node.data_dir)?;
    let log_fault = logging::start(node.verbose, &node.logging);
    configuration.protect_files(&std::path::Path::new(crate::configuration::CONFIG).with_file_name(""));
    super::reset_identity::check_finished(&node.data_dir)?;
    coracle_node::state_files::repair(&node.data_dir);
    let name = node.node_name.clone().map_or_else(node::host_name, Ok)?;
    if node.identity.wants_id(&name, &node.data_dir) && !configuration.is_member() {
        node_identity::create_id(&node.data_dir).map_err(|error| configuration.locate(&error))?;
    }
    let mut checked = configuration.check()?;
    if let Checked::Server(settings) = &mut checked
        && super::cluster_reset::run(&configuration, settings).map_err(|error| configuration.locate(&error))?
    {
        stopped::forget(&node.data_dir);
        return Ok(ExitCode::SUCCESS);
    }
    super::other_instances::check(&checked).map_err(|error| configuration.locate(&error))?;
    if let Checked::Server(settings) = &mut checked {
        settings.shown_flags = configuration.shown_flags();
        settings.snapshots.recorded = configuration.recorded();
    }
    match &mut checked {
        Checked::Server(all) if !all.agent => {}
        Checked::Server(all) => standard_dirs::claim(&all.data_dir, &mut all.node),
        Checked::Agent(all) => standard_dirs::claim(&all.data_dir, &mut all.node),
    }
    let findings = match &checked {
        Checked::Server(settings) => &settings.node.findings,
        Checked::Agent(settings) => &settings.node.findings,
    };
    findings.set(Code::LogFile, log_fault);
    configuration.report(findings);
    let runtime = runtime()?;
    service_watchdog::watch(runtime.handle());
    runtime.spawn(coracle_runtime::program_pages::lock_those_in_use());
    let disk = match &checked {
        Checked::Server(all) => Disk::new(&all.data_dir, &all.node, true),
        Checked::Agent(all) => Disk::new(&all.data_dir, &all.node, false),
    };
    stopped::forget(&node.data_dir);
    let room = Box::pin(disk.make_room());
    match &checked {
        Checked::Server(settings) => runtime.block_on(coracle_server::alerts::while_starting(settings, room)),
        Checked::Agent(_) => runtime.block_on(room),
    }
    let outcome = match checked {
        Checked::Server(settings) => runtime.block_on(coracle_server::run(*settings)),
        Checked::Agent(settings) => runtime.block_on(coracle_node::run(*settings)),
    };
    let outcome = outcome.or_else(|error| runtime.block_on(disk.restart_after(error)));
    // A drop would wait for ever for a thread that hangs on the dead mount of a volume.
    runtime.shutdown_timeout(std::time::Duration::from_secs(20));
    outcome.map(|()| ExitCode::SUCCESS).map_err(|error| configuration.locate(&error))
}

/// Checks the configuration as a start does, and prints `NAME=VALUE` lines without secrets.
pub fn show_config(args: &ShowConfigArgs) -> anyhow::Result<ExitCode> {
    let mut configuration = load(args.role, &args.flags)?;
    let checked = configuration.check()?;
    let (data_dir, node, server, has_token, has_node) = match &checked {
        Checked::Server(all) => (&all.data_dir, &all.node, &all.server, all.token.is_some(), all.agent),
        Checked::Agent(all) => (&all.data_dir, &all.node, &all.server, all.token.is_some(), true),
    };
    if DataDirLock::holder(data_dir).is_some() {
        restart_check::run(&checked).map_err(|error| configuration.locate(&error))?;
    }
    print_line(format_args!("data-dir={}", data_dir.display()));
    if let Checked::Server(settings) = &checked {
        print_line(format_args!("write-kubeconfig={}", settings.kubeconfig.display()));
        print_line(format_args!("https-listen-port={}", settings.port));
    }
    print_line(format_args!("node-name={}", node.name));
    print_line(format_args!(
        "server={}",
        server.as_ref().map(|address| format!("https://{address}")).unwrap_or_default()
    ));
    print_line(format_args!("has-token={has_token}"));
    print_line(format_args!("disable-agent={}", !has_node));
    configuration.listing().iter().chain(&Configuration::variables()).for_each(print_line);
    let files = named_files::check(&configuration, &checked);
    files.doubts.iter().for_each(|doubt| print_line(format_args!("doubtful={doubt}")));
    if args.flags.is_empty() {
        of_service(args.role, &configuration).iter().for_each(|value| print_line(format_args!("service={value}")));
    }
    // It comes last, because the lines above tell a running process that it could start again.
    anyhow::ensure!(files.refused.is_empty(), "invalid files:\n  {}", files.refused.join("\n  "));
    Ok(ExitCode::SUCCESS)
}

/// The values that only the running process or the installed service has. They are not part of the check.
fn of_service(role: Role, checked: &Configuration) -> Vec<String> {
    let invocation = Lookup::new(None, None).data_dir().ok().and_then(|data_dir| Invocation::find(&data_dir));
    let configuration = invocation.filter(|found| found.role == role).and_then(|found| found.load().ok());
    let (mut values, own) = (configuration.map(|all| all.values()).unwrap_or_default(), checked.values());
    values.retain(|value| !own.contains(value));
    values
}

/// Reads the configuration of this process. A request for help becomes the [`clap::Error`] that prints it with its examples.
fn load(role: Role, arguments: &[String]) -> anyhow::Result<Configuration> {
    Configuration::load(role, arguments, &process_environment).map_err(|error| {
        let request = error.downcast_ref::<HelpRequest>();
        let help =
            request.and_then(|HelpRequest(argument)| Cli::try_parse_from(["coracle", role.name(), argument]).err());
        help.map_or(error, anyhow::Error::from)
    })
}
