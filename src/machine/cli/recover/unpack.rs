//! Opens a recovery point, and gives the machine all that its server needs for the first start.

use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use coracle_backup::offsite::destination::Destination;
use coracle_backup::offsite::index::{Index, Kind, ServerSettings};
use coracle_backup::offsite::options::{Options, PASSPHRASE};
use coracle_backup::offsite::point::Point;
use coracle_backup::offsite::record;
use coracle_backup::offsite::source::Fetched;
use coracle_backup::offsite::storage::is_denied;
use coracle_common::files::create_folders;
use coracle_migrate::switch::files;
use coracle_node::DATA_DIR;
use coracle_node::lock::DataDirLock;
use coracle_server::reset::{self, RestoreOptions};

use super::RecoverArgs;
use super::journal::Journal;
use super::settings::{self, Adapted, Circumstances};
use crate::cli::client::{Instance, print_line};
use crate::cli::instance::Lookup;
use crate::cli::{install, runtime, s3, terminal, uninstall};
use crate::configuration::file::{self, Syntax};
use crate::configuration::{self, CONFIG, Role, is_member, process_environment};

/// The first line of the configuration that this command writes, by which a repeated one recognizes it.
const HEADING: &str = "# `coracle recover` took these settings from a backup.\n";
/// Below the data directory.
const PASSPHRASE_FILE: &str = "server/backup-passphrase";
const AUDIT_FOLDER: &str = "server/logs";
/// How long the first volumes wait for surviving nodes, to which they may have moved after the backup. It gives up no node.
const VOLUME_WAIT: Duration = Duration::from_secs(30);

/// Nothing stays on the machine unless the secret opens the point.
pub(super) fn run(args: &RecoverArgs, unfinished: Option<Journal>) -> anyhow::Result<Journal> {
    let data_dir = &args.instance.data_dir;
    let options = args.s3.absolute_options()?;
    if install::is_packaged() {
        args.as_settings().context("nothing was changed")?;
    }
    // The configuration file that the command names may be the one that it is to write.
    let config = args.instance.config.clone().map(|file| if file.exists() { file } else { "/dev/null".into() });
    let instance = Instance { config, ..args.instance.clone() };
    let source = unfinished.map_or_else(|| args.destination.clone(), |journal| journal.origin);
    ensure!(
        source.starts_with("s3://") || Path::new(&source).exists(),
        "nothing was changed: {source}: no such file or folder; check that it is mounted"
    );
    let offsite = s3::without_server(&instance, options.clone())?.with_secret(secret(&instance, &options)?);
    let staging = data_dir.join("server/staging");
    let new_folders = Vec::from_iter(staging.ancestors().take_while(|folder| !folder.exists()));
    print_line(format_args!("Opening {source}"));
    runtime()?.block_on(Box::pin(async {
        let opened = Box::pin(async {
            let fetched = offsite.fetch(&source, data_dir).await?;
            let mut point = fetched.point(data_dir).await.with_context(|| {
                format!("read the files of {}; if this persists, name another .sealed file beside it", fetched.origin)
            })?;
            if let Some(point) = point.as_mut().filter(|point| settings::is_witness(&point.index.settings)) {
                // A repetition names the point of the first run, which has accepted it.
                Box::pin(complete_witness(point, &fetched, source.ends_with(".sealed"))).await?;
            }
            anyhow::Ok((point, fetched))
        });
        let opened = opened.await.and_then(|(point, fetched)| {
            ensure!(
                fetched.cluster_key.is_some(),
                "{0} is not sealed, so it needs the cluster.key of its server: run `coracle snapshot restore {0} \
                 --cluster-key FILE`, and then `coracle install`",
                fetched.origin
            );
            Ok((point, fetched))
        });
        // The messages name the settings of a server, and this command has shorter flags for them.
        let as_flags =
            |error| anyhow!(format!("{error:#}").replace("--snapshot-s3-", "--s3-").replace(" snapshot-s3-", " --s3-"));
        let (point, fetched) = opened.map_err(as_flags).context("nothing was changed").inspect_err(|_| {
            new_folders.iter().for_each(|folder| drop(std::fs::remove_dir(folder)));
        })?;
        let _lock = DataDirLock::take(data_dir)?;
        // Another command may have been faster.
        let journal = Journal::resume(args)?;
        ensure!(journal.is_none_or(|journal| !journal.is_unpacked), "another recovery is running; repeat this command");
        Box::pin(unpack(args, &options, point.as_ref(), fetched)).await
    }))
}

/// A witness may have the newest objects, but the settings and manifests that matter are those of a full server.
async fn complete_witness(point: &mut Point, fetched: &Fetched, is_named: bool) -> anyhow::Result<()> {
    let members = coracle_raft::snapshot_head(&fetched.file)?.members;
    // The secret that has opened this point must fit those settings.
    let has_passphrase = settings::has_passphrase(&point.index.settings);
    // Servers on one schedule take their points within seconds. A later one may have what the user wants to undo.
    let created = point.index.created;
    let is_wanted = |other: &Index| {
        other.created.duration_since(created).as_mins() < 1
            && !settings::is_witness(&other.settings)
            && settings::has_passphrase(&other.settings) == has_passphrase
            && members.iter().any(|member| member.name == other.server)
    };
    let lacks = match point.change_server(is_wanted).await {
        Ok(Some(time)) => {
            format!("any settings, manifests and imported images that {} got after {time:.0}", point.index.server)
        }
        // A key that may not list can still open a point by its full name.
        Err(error) if !(is_named && is_denied(&error)) => return Err(error.context("find the point of a full server")),
        _ if is_named => "the settings, manifests and imported images of the full servers".to_owned(),
        _ => bail!(
            "the newest point, {}, is a witness's, and no point of a full server fits it: name the .sealed \
             file of a full server, or this one to do without their settings, manifests and imported images",
            fetched.origin
        ),
    };
    // Until the next point, `coracle status` must not take this one for a whole backup.
    point.index.omitted.insert(0, format!("{lacks}, because a witness took the point"));
    Ok(())
}

fn secret(instance: &Instance, options: &Options) -> anyhow::Result<String> {
    let configured = Lookup::of(instance).text("snapshot-passphrase-file")?.map(PathBuf::from);
    let read = |file: &Path| coracle_schema::text::read(file).context("read the passphrase");
    let text = match (&options.passphrase_file, options.environment.get(PASSPHRASE), configured) {
        (Some(file), ..) => read(file)?,
        (None, Some(text), _) => text.clone(),
        (None, None, Some(file)) if file.exists() => read(&file)?,
        _ if terminal::is_interactive() => terminal::read_hidden("Passphrase, or server token if there was none: ")?,
        _ => bail!(
            "the passphrase, or the server token if there was none, is required: pass --passphrase-file FILE, or set {PASSPHRASE}"
        ),
    };
    ensure!(!text.trim().is_empty(), "the passphrase is empty");
    Ok(text.trim().to_owned())
}

async fn unpack(args: &RecoverArgs, s3: &Options, point: Option<&Point>, fetched: Fetched) -> anyhow::Result<Journal> {
    let data_dir = &args.instance.data_dir;
    let mut journal = Journal {
        destination: args.destination.clone(),
        origin: fetched.origin.clone(),
        is_further_server: args.join.is_some(),
        // A device such as /dev/null turns the configuration off, and cannot hold the settings.
        config: match &args.instance.config {
            Some(file) if file.exists() && !file.is_file() => Some(data_dir.join("config.yaml")),
            other => other.clone(),
        },
        flags: args.server_flags(),
        ..Journal::default()
    };
    journal.save(data_dir)?;
    let settings = adapt_settings(args, s3, point, &fetched)?;
    match point {
        Some(point) => {
            print_line(format_args!("Unpacking {}, which was taken at {:.0}", fetched.origin, point.index.created));
            journal.omitted = unpack_files(args, point, &settings).await;
        }
        None => {
            journal.omitted.push(format!("the settings, manifests and images, because {} has no index", fetched.origin))
        }
    }
    save_settings(journal.config.as_deref().unwrap_or(CONFIG.as_ref()), settings)?;
    if args.join.is_none() {
        let options = RestoreOptions { volume_wait: Some(VOLUME_WAIT), ..RestoreOptions::default() };
        let size = fetched.file.metadata().context("read the snapshot")?.len();
        let report = Box::pin(reset::restore_fetched(data_dir, fetched, options)).await?;
        // Another server may have restored the same snapshot, and this one must not create a cluster instead.
        ensure!(is_member(data_dir), "{report}");
        if let Some(point) = point {
            // Only the files that the restore has failed to write are tried again.
            journal.omitted.extend(point.unpack(Kind::Pushed, data_dir).await.failures);
        }
        record::note_recovery(data_dir, &journal.origin, size, journal.omitted.clone())
            .context("record the recovery")?;
        report.lines().for_each(print_line);
    }
    journal.is_unpacked = true;
    journal.save(data_dir)?;
    Ok(journal)
}

/// Also saves the passphrase, whose file may be on a stick or a pipe.
fn adapt_settings(
    args: &RecoverArgs,
    s3: &Options,
    point: Option<&Point>,
    fetched: &Fetched,
) -> anyhow::Result<Adapted> {
    let data_dir = &args.instance.data_dir;
    let folder = fetched.origin.rsplit_once('/').and_then(|(folder, _)| Destination::parse(folder).ok());
    let mut s3 = s3.clone();
    // Only the installer saves variables for the service.
    if matches!(folder, Some(Destination::S3 { .. })) && install::is_packaged() {
        settings::adopt_variables(&mut s3);
    }
    let now = Circumstances {
        data_dir,
        destination: folder.filter(|folder| point.is_some() || matches!(folder, Destination::S3 { .. })),
        s3: &s3,
        has_address: &|address| UdpSocket::bind((address, 0)).is_ok(),
    };
    let none = ServerSettings::default();
    let mut adapted = settings::adapt(point.map_or(&none, |point| &point.index.settings), &now);
    // The short form of a token looks like a passphrase.
    let has_passphrase = point.is_none_or(|point| settings::has_passphrase(&point.index.settings));
    if let Some(secret) = fetched.secret.as_ref().filter(|secret| has_passphrase && !secret.is_token) {
        let file = data_dir.join(PASSPHRASE_FILE);
        files::write(&file, format!("{}\n", secret.text).as_bytes(), 0o600)?;
        adapted.give("snapshot-passphrase-file", file.display());
    }
    if install::is_packaged() {
        adapted.given.extend(args.as_settings()?);
        // The service would otherwise create a new cluster in its own directory. One that has a cluster there keeps it.
        let installed = uninstall::installed_data_dir(None);
        match installed.ok().filter(|_| data_dir != Path::new(DATA_DIR)) {
            // If the user's own file names it, a later change there must take effect.
            Some(dir) if dir == *data_dir => {
                adapted.kept.insert("data-dir".to_owned(), vec![data_dir.display().to_string()]);
            }
            Some(dir) if !is_member(&dir) => adapted.give("data-dir", data_dir.display()),
            _ => {}
        }
    }
    // Pods and local volumes are bound to the name.
    let is_named =
        configuration::intended_value(Role::Server, &args.flags, &process_environment, "node-name").is_some();
    adapted.dropped.retain(|name| name != "node-name" || !is_named);
    let head = coracle_raft::snapshot_head(&fetched.file)?;
    let mut servers = Vec::from_iter(head.members.iter().map(|member| member.name.as_str()));
    let (host, mut author) = (configuration::flags::node::host_name()?, point.map(|point| point.index.server.as_str()));
    if point.is_some_and(|point| settings::is_witness(&point.index.settings)) {
        // No pod or volume is bound to the name of a witness.
        servers.retain(|server| Some(*server) != author);
        author = servers.first().copied();
    }
    if let Some(server) = settings::replaced_server(&servers, &host, author)
        && args.join.is_none()
        && (servers.len() == 1 || !is_named)
    {
        adapted.dropped.retain(|name| name != "node-name");
        adapted.kept.insert("node-name".to_owned(), vec![server.to_owned()]);
        if !is_named {
            print_line(format_args!("This machine replaces the server {server}, and takes its name."));
        }
    }
    Ok(adapted)
}

/// Returns what is missing. A damaged file must not keep the rest of the cluster from coming back.
async fn unpack_files(args: &RecoverArgs, point: &Point, settings: &Adapted) -> Vec<String> {
    let data_dir = &args.instance.data_dir;
    let mut omitted = point.index.omitted.clone();
    // A key that may not list gets a point only by its full name, and then finds a gap when it reads.
    omitted.extend(point.gaps().await.unwrap_or_default());
    for file in point.index.files.iter().filter(|file| file.kind == Kind::Setting) {
        let place = settings::place_of(&point.index.settings, file.name.as_ref(), data_dir);
        let Some(place) = place.filter(|place| !files::exists(place)) else { continue };
        // Saving would make a new folder private, but /etc/coracle also has the kubeconfig. It reports a failure itself.
        if let Some(folder) = place.parent().filter(|folder| !folder.starts_with(data_dir)) {
            drop(create_folders(folder));
        }
        match point.save(file, &place).await {
            Ok(()) => print_line(format_args!("Restored {}", place.display())),
            Err(error) => omitted.push(format!("{error:#}")),
        }
    }
    omitted.extend(point.unpack(Kind::Manifest, data_dir).await.failures);
    if args.join.is_none() {
        let log = settings.kept.get("audit-log-path").and_then(|values| values.last()).map(Path::new);
        let folder = log.filter(|log| log.is_absolute()).and_then(Path::parent);
        let folder = folder.map_or_else(|| data_dir.join(AUDIT_FOLDER), Path::to_owned);
        omitted.extend(point.unpack(Kind::Audit, &folder).await.failures);
    }
    omitted
}

/// Writes the configuration file, or a drop-in if the user has written that file.
fn save_settings(main: &Path, Adapted { mut kept, given, dropped }: Adapted) -> anyhow::Result<()> {
    let is_free = files::read(main)?.is_none_or(|text| text.starts_with(HEADING.as_bytes()));
    let path = if is_free { main.to_owned() } else { format!("{}.d/recover.yaml", main.display()).into() };
    files::remove(&path)?;
    let own = configuration::read_file(main, false, Syntax::Strict)?.settings;
    kept.retain(|name, _| !own.contains_key(name));
    kept.extend(given);
    files::write(&path, format!("{HEADING}{}", file::text_of(&kept)?).as_bytes(), 0o600)?;
    print_line(format_args!("The settings are in {}.", path.display()));
    if !dropped.is_empty() {
        print_line(format_args!("These described the old machine, and are left out: {}", dropped.join(", ")));
    }
    Ok(())
}
