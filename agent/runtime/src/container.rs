//! Containers: created, started, stopped, removed.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use coracle_common::files;
use coracle_image_format::ImageError;
use coracle_images::Image;
use coracle_shim::protocol::{CapabilitySets, Create, Exit, LogSpec, Report, Request};
use tokio::sync::watch;

use super::embedded::{Container, Embedded, Phase, no_container, no_sandbox, step, unmount};
use super::kernel_mounts::KernelMounts;
use super::record::{self, ContainerRecord, End, ExecTemplate, SandboxRecord};
use super::root_plan::{self, RootPlan};
use super::shim::CallError;
use super::spec::{self, SpecInput};
use super::stage::Stage;
use super::user::UserFiles;
use super::{
    ContainerConfig, ContainerEventKind, LinuxContainerResources, NamespaceMode, RuntimeError, RuntimeResult, cdi,
    device_nodes, helper, image_volumes, oci, seccomp, selinux, userns,
};

impl Embedded {
    pub(crate) async fn create(&self, sandbox: &str, config: &ContainerConfig) -> RuntimeResult<String> {
        let sandbox = {
            let state = self.inner.state.lock();
            let found = state.sandboxes.get(sandbox).ok_or_else(|| no_sandbox(sandbox))?;
            if !found.ready {
                return Err(RuntimeError::WrongState(format!("sandbox container {sandbox:?} is not running")));
            }
            found.record.clone()
        };
        let (this, config) = (self.clone(), config.clone());
        let work = move || {
            let id = record::new_id();
            let made = this.prepare(&id, &sandbox, config);
            if made.is_err() {
                this.erase(&sandbox.id, &id);
            }
            made
        };
        let joined = coracle_tasks::spawn_blocking(work).await;
        let record = joined.map_err(|error| RuntimeError::Create(error.to_string()))??;
        let (id, sandbox) = (record.id.clone(), record.sandbox.clone());
        self.insert(record, None);
        self.emit(ContainerEventKind::ContainerCreated, &sandbox, &id);
        Ok(id)
    }

    /// The first process of a running container.
    fn pid_of(&self, id: &str) -> RuntimeResult<i32> {
        let state = self.inner.state.lock();
        let pid = state.containers.get(id).and_then(|container| container.pid);
        pid.ok_or_else(|| RuntimeError::Invalid(format!("target container {id:?} is not running")))
    }

    /// Root filesystem, user, specification: everything that can be wrong without running anything.
    fn prepare(
        &self,
        id: &str,
        sandbox: &SandboxRecord,
        mut config: ContainerConfig,
    ) -> RuntimeResult<ContainerRecord> {
        let pods = format!("{}/kubepods", self.inner.options.cgroup);
        if let Some(reason) = self.inner.cgroups.unenforceable(&pods, &config.linux.resources) {
            return Err(RuntimeError::Invalid(reason));
        }
        let image: Image =
            self.inner.images.find(&config.image)?.ok_or_else(|| ImageError::NotFound(config.image.clone()))?;
        let folder = self.sandbox_dir(&sandbox.id).join(id);
        let rootfs = folder.join("rootfs");
        fs::create_dir_all(&folder).map_err(step("create the container's directory"))?;
        let namespace = self.user_namespace(sandbox)?;
        let mut edits = cdi::apply(&mut config, &self.inner.options.cdi_spec_dirs, &folder)?;
        let capabilities = spec::capabilities(&config, self.inner.host_capabilities);
        if let Some(wrapper) = &sandbox.wrapper {
            let added =
                wrapper.edits(&config, &image.config.env, capabilities, &folder).map_err(|error| error.to_string());
            let applied = added.and_then(|added| edits.edit(&mut config, added, &folder));
            applied.map_err(|why| RuntimeError::Create(format!("OCI runtime {}: {why}", wrapper.program.display())))?;
        }
        let context = &config.linux.security_context;
        let labels =
            selinux::contexts(context.selinux.as_ref().filter(|_| self.inner.options.selinux), context.privileged)?;
        let label = labels.as_ref().map(|labels| labels.files.as_str());
        self.inner.images.mount_rootfs(&image.id, id, &self.writable_dir(id), &rootfs, namespace.as_ref(), label)?;
        let files = UserFiles::read(&rootfs).map_err(step("read the image's users"))?;
        let mut user = files.resolve(context, &image.config.user)?;
        user.home = UserFiles::mounted_home(&config.mounts, user.uid).unwrap_or(user.home);
        if let Some(namespace) = &namespace {
            userns::check_user(&user, namespace.ids)?;
        }
        let [own, upstream] =
            [&self.inner.options.agent_dir, &self.inner.options.kubelet_root].map(|root| root.join("seccomp"));
        let is_own = matches!(&context.seccomp, crate::SecurityProfile::Localhost(path) if path.starts_with(&own));
        let profiles = if is_own { own } else { upstream };
        let profile = seccomp::profile(&context.seccomp, &profiles, capabilities, context.privileged)?;
        config.mounts.iter().try_for_each(|mount| self.check_mount(mount))?;
        let owner = namespace.as_ref().map(|namespace| namespace.ids.first);
        let image_volumes =
            image_volumes::create(&image.config.volumes, &config.mounts, &rootfs, &self.writable_dir(id), owner)?;
        for mount in config.mounts.iter().chain(&image_volumes) {
            // What the node made for the pod; other files keep their labels, as upstream.
            if let Some(label) = label.filter(|_| mount.host_path.starts_with(&self.inner.options.agent_dir)) {
                selinux::relabel(&mount.host_path, label).map_err(step(format!("label {:?}", mount.host_path)))?;
            }
        }
        let cwd = spec::working_dir(&config, &image.config);
        remove_dev_link(&rootfs).map_err(step("replace the image's /dev"))?;
        let input = SpecInput {
            config: &config,
            image: &image.config,
            user: &user,
            rootfs: rootfs.clone(),
            hostname: &self.hostname_of(sandbox),
            namespaces: self.sandbox_dir(&sandbox.id).join("ns"),
            pid_target: context.pid_target.as_deref().map(|target| self.pid_of(target)).transpose()?,
            shm: (sandbox.config.linux.namespace_options.ipc != NamespaceMode::Node)
                .then(|| self.sandbox_dir(&sandbox.id).join("shm")),
            cgroup: self.cgroup_of(sandbox, id),
            cgroup_v2: self.inner.cgroups.is_v2(),
            cgroup_folders: self.inner.cgroups.folders(&self.cgroup_of(sandbox, id)),
            devices: device_nodes::of_container(&config)?,
            mount_label: label.map(str::to_owned),
            image_volumes,
            thermal_paths: thermal_paths(),
        };
        let mut spec = spec::spec(&input)?;
        let mut plan = RootPlan::new(&input);
        edits.restrict(&mut plan);
        if sandbox.runtime.is_none() && cdi::hooks::any_before_pivot(&edits.hooks) {
            if namespace.is_some() {
                let why = "a pod with `hostUsers: false` cannot have CDI devices whose hooks run during creation";
                return Err(RuntimeError::Invalid(why.to_owned()));
            }
            edits.mount_before_hooks(&mut plan);
            cdi::hooks::add_runner(&mut spec, &folder);
        }
        if sandbox.runtime.is_none() && !super::mount_flags::has_mount_setattr() {
            let mounts = KernelMounts::take(&mut spec).map_err(|error| RuntimeError::Create(error.to_string()))?;
            plan.kernel_mounts = Some(mounts);
        }
        record::save(&folder.join(root_plan::FILE), &plan).map_err(step("plan the container's mounts"))?;
        if namespace.is_some() && plan.reaches_node() {
            let why = "a pod with `hostUsers: false` can have neither Bidirectional mounts nor the node's /dev";
            return Err(RuntimeError::Invalid(why.to_owned()));
        }
        // Hooks before the pivot are the node's programs and need its files.
        if sandbox.runtime.is_none() && !cdi::hooks::any_before_pivot(&edits.hooks) {
            let stage = Stage::plan(&mut spec);
            stage.save(&folder).map_err(step("plan the container's mounts"))?;
        }
        // The arguments may hold secrets.
        files::write(&folder.join("config.json"), spec.to_string().as_bytes(), 0o600)
            .map_err(step("write the container's specification"))?;
        if let Some(profile) = &profile {
            let filter = self.inner.filters.compile(profile)?;
            fs::write(folder.join("seccomp.bpf"), filter).map_err(step("write the container's seccomp filter"))?;
        }
        let record = ContainerRecord {
            id: id.to_owned(),
            sandbox: sandbox.id.clone(),
            created_at: record::now(),
            image_id: image.id.clone(),
            image_ref: image.reference().to_owned(),
            layers: self.inner.images.held_by(id).unwrap_or_default(),
            stop_signal: if config.stop_signal.is_empty() {
                image.config.stop_signal.clone()
            } else {
                config.stop_signal.clone()
            },
            cgroup: input.cgroup.clone(),
            exec: ExecTemplate {
                env: spec::environment(&input),
                cwd,
                capabilities: CapabilitySets {
                    bounding: capabilities.0,
                    effective: capabilities.0,
                    permitted: capabilities.0,
                    ..CapabilitySets::default()
                },
                no_new_privileges: context.no_new_privs,
                rlimits: Vec::new(),
                seccomp: profile.is_some(),
                selinux: labels.map(|labels| labels.process),
                apparmor: self.inner.apparmor.profile(context.apparmor.as_ref(), context.privileged)?,
            },
            user: user.clone(),
            hooks: edits.hooks,
            end: None,
            config: config.clone(),
        };
        if let Some(runtime) = &sandbox.runtime {
            let additions = oci::bundle::Additions {
                record: &record,
                plan: &plan,
                seccomp: profile.as_ref(),
                device_rules: spec::device_rules(&input.devices),
                min_oom_score_adj: oci::bundle::min_oom_score_adj(self.inner.host_capabilities),
            };
            oci::bundle::write(runtime, &folder, spec, &additions)
                .map_err(step("write the container's specification"))?;
        }
        record::save(&folder.join("container.json"), &record).map_err(step("record the container"))?;
        super::history::save_created(&self.writable_dir(id), sandbox, &record);
        Ok(record)
    }

    fn hostname_of(&self, sandbox: &SandboxRecord) -> String {
        if sandbox.config.hostname.is_empty() || sandbox.config.linux.namespace_options.network == NamespaceMode::Node {
            return fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned();
        }
        sandbox.config.hostname.clone()
    }

    fn cgroup_of(&self, sandbox: &SandboxRecord, id: &str) -> String {
        let parent = &sandbox.config.linux.cgroup_parent;
        let parent = if parent.is_empty() { format!("{}/pods", self.inner.options.cgroup) } else { parent.clone() };
        format!("{parent}/{id}")
    }

    /// What is mounted must be there; a folder of the node is made, as upstream's runtimes do.
    fn check_mount(&self, mount: &super::Mount) -> RuntimeResult<()> {
        match fs::symlink_metadata(&mount.host_path) {
            Ok(_) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                fs::create_dir_all(&mount.host_path).map_err(step(format!("failed to mkdir {:?}", mount.host_path)))
            }
            Err(error) => Err(RuntimeError::Create(format!("failed to stat {:?}: {error}", mount.host_path))),
        }
    }

    pub(crate) fn insert(&self, mut record: ContainerRecord, report: Option<&Report>) {
        if record.end.is_some() {
            record.forget_program();
        }
        let phase = match (&record.end, report) {
            (Some(_), _) => Phase::Exited,
            // Its end, if it has one, is applied next.
            (None, Some(_)) => Phase::Running,
            (None, None) => Phase::Created,
        };
        let started_at = record.end.as_ref().and_then(|end| end.exit.started_at).or(report.and_then(|r| r.started_at));
        let container = Container {
            phase,
            pid: report.map(|report| report.pid),
            started_at,
            ended: watch::Sender::new(phase == Phase::Exited),
            record,
        };
        self.inner.state.lock().containers.insert(container.record.id.clone(), container);
    }

    /// True for a container whose program was never executed.
    pub(crate) fn never_started(&self, id: &str) -> bool {
        let state = self.inner.state.lock();
        let Some(container) = state.containers.get(id) else { return true };
        !self.container_dir(&container.record).join("state").exists()
    }

    pub(crate) async fn launch(&self, id: &str) -> RuntimeResult<()> {
        let (record, shim, log) = {
            let mut state = self.inner.state.lock();
            let container = state.containers.get_mut(id).ok_or_else(|| no_container(id))?;
            if container.phase != Phase::Created {
                return Err(RuntimeError::WrongState(format!("container {id:?} is not in created state")));
            }
            container.phase = Phase::Starting;
            let record = container.record.clone();
            let sandbox = state.sandboxes.get(&record.sandbox).ok_or_else(|| no_sandbox(&record.sandbox))?;
            let shim = sandbox.shim.clone().filter(|_| sandbox.ready);
            let log = sandbox.record.config.log_directory.join(&record.config.log_path);
            (record, shim, log)
        };
        let result = match shim {
            Some(shim) => self.execute(&record, &shim, &log).await,
            None => Err(RuntimeError::WrongState("sandbox is not ready".to_owned())),
        };
        match result {
            Ok((pid, at)) => {
                {
                    let mut state = self.inner.state.lock();
                    if let Some(container) = state.containers.get_mut(id)
                        && container.phase == Phase::Starting
                    {
                        container.phase = Phase::Running;
                        container.pid = Some(pid);
                        container.started_at = Some(at);
                    }
                }
                self.emit(ContainerEventKind::ContainerStarted, &record.sandbox, id);
                cdi::hooks::run_in_background(&record, Some(pid), &self.container_dir(&record));
                // An end that came before the phase changed was put aside.
                let file = self.sandbox_dir(&record.sandbox).join(format!("{id}.exit"));
                if let Ok(exit) = record::load::<Exit>(&file) {
                    self.ended(id, exit).await;
                }
                Ok(())
            }
            Err(error) => {
                if let Some(runtime) = self.oci_runtime(&record.sandbox) {
                    runtime.delete(id).await;
                }
                self.kill_cgroup(record.cgroup.clone()).await;
                let _ = self.inner.cgroups.remove(&record.cgroup);
                // What containerd reports for a container that could not be started.
                let exit = Exit { code: 128, signal: 0, started_at: None, finished_at: record::now() };
                self.finish(id, End { exit, reason: "StartError".to_owned(), message: error.to_string() });
                Err(error)
            }
        }
    }

    /// Has the shim create the container and execute its program; its pid and when.
    async fn execute(
        &self,
        record: &ContainerRecord,
        shim: &super::shim::Shim,
        log: &Path,
    ) -> RuntimeResult<(i32, u64)> {
        let cgroups = &self.inner.cgroups;
        let config = &record.config;
        cgroups.create(&record.cgroup, false).map_err(step("create the container's cgroup"))?;
        cgroups.apply(&record.cgroup, &config.linux.resources).map_err(step("set the container's limits"))?;
        let devices = device_nodes::of_container(config)?;
        let all = config.linux.security_context.privileged;
        cgroups
            .allow_devices(&record.cgroup, &spec::device_rules(&devices), all)
            .map_err(step("set up the container's devices"))?;
        super::apparmor::restore_default(&record.exec).map_err(step("load the default AppArmor profile"))?;
        let log = (!config.log_path.as_os_str().is_empty()).then(|| LogSpec {
            path: log.to_owned(),
            max_bytes: self.inner.options.log_max_bytes,
            max_files: self.inner.options.log_max_files,
        });
        let starts = self.oci_runtime(&record.sandbox).is_some();
        let request = Create {
            starts,
            container: record.id.clone(),
            bundle: self.container_dir(record),
            stdin: config.stdin,
            stdin_once: config.stdin_once,
            tty: config.tty,
            uid: self.host_uid(record).unwrap_or(record.user.uid),
            oom_score_adj: config.linux.resources.oom_score_adj.and_then(|value| i32::try_from(value).ok()),
            cgroup_procs: Vec::new(),
            log,
        };
        let program = OwnedFd::from(self.inner.helper.try_clone().map_err(step("open this program"))?);
        let launch = async {
            let created = shim.call(Request::Create(request), vec![program]).await.map_err(start_error)?;
            if starts {
                return Ok((created.pid.unwrap_or(0), created.at.unwrap_or_else(record::now)));
            }
            let started = shim.call(Request::Start { container: record.id.clone() }, Vec::new()).await;
            let started = started.map_err(start_error)?;
            Ok((created.pid.unwrap_or(0), started.at.unwrap_or_else(record::now)))
        };
        self.while_unseen(record, launch).await
    }

    pub(crate) async fn stop(&self, id: &str, grace: Duration) -> RuntimeResult<()> {
        let (record, mut ended, phase) = {
            let state = self.inner.state.lock();
            let Some(container) = state.containers.get(id) else { return Ok(()) };
            (container.record.clone(), container.ended.subscribe(), container.phase)
        };
        match phase {
            Phase::Exited => return Ok(()),
            Phase::Created => {
                // Never executed: it ends without a process.
                let exit = Exit { code: 137, signal: 9, started_at: None, finished_at: record::now() };
                self.finish(id, super::embedded::end_of(exit, false));
                return Ok(());
            }
            Phase::Starting | Phase::Running => {}
        }
        let Ok((_, shim)) = self.shim_of(id) else {
            self.kill_cgroup(record.cgroup).await;
            return Ok(());
        };
        if !grace.is_zero() {
            let signal = signal_number(&record.stop_signal);
            self.signal(&shim, id, signal).await?;
            if tokio::time::timeout(grace, ended.wait_for(|ended| *ended)).await.is_ok() {
                return Ok(());
            }
        }
        self.signal(&shim, id, libc::SIGKILL).await?;
        // Processes of a container without process-id namespace of its own do not go with their first one.
        for seconds in [1, 30] {
            if tokio::time::timeout(Duration::from_secs(seconds), ended.wait_for(|ended| *ended)).await.is_ok() {
                return Ok(());
            }
            self.kill_cgroup(record.cgroup.clone()).await;
        }
        Err(RuntimeError::WrongState(format!("container {id:?} did not exit after SIGKILL")))
    }

    async fn signal(&self, shim: &super::shim::Shim, id: &str, signal: i32) -> RuntimeResult<()> {
        // The shim's process only waits for a container in gVisor. It is killed if gVisor does not respond.
        if let Some(gvisor) = self.oci_runtime(&self.record(id)?.sandbox).filter(oci::OciRuntime::is_gvisor)
            && (gvisor.kill(id, signal).await || signal != libc::SIGKILL)
        {
            return Ok(());
        }
        match shim.call(Request::Kill { container: id.to_owned(), signal }, Vec::new()).await {
            // It has ended meanwhile.
            Ok(_) | Err(CallError::Refused(_) | CallError::Gone(_)) => Ok(()),
        }
    }

    pub(crate) async fn remove(&self, id: &str) -> RuntimeResult<()> {
        if self.record(id).is_err() {
            return Ok(());
        }
        self.stop(id, Duration::ZERO).await?;
        let record = self.record(id)?;
        let shim = {
            let state = self.inner.state.lock();
            state.sandboxes.get(&record.sandbox).and_then(|sandbox| sandbox.shim.clone())
        };
        if let Some(shim) = shim {
            let _ = shim.call(Request::Forget { container: id.to_owned() }, Vec::new()).await;
        }
        if let Some(runtime) = self.oci_runtime(&record.sandbox) {
            runtime.delete(id).await;
        }
        let (this, sandbox, container) = (self.clone(), record.sandbox.clone(), id.to_owned());
        let cgroup = record.cgroup.clone();
        let _ = coracle_tasks::spawn_blocking(move || {
            let _ = this.inner.cgroups.remove(&cgroup);
            this.erase(&sandbox, &container);
        })
        .await;
        self.inner.state.lock().containers.remove(id);
        self.emit(ContainerEventKind::ContainerDeleted, &record.sandbox, id);
        Ok(())
    }

    /// Unmounts the root of an exited container and removes the files that launched it. Both take memory, and a node may keep
    /// thousands of finished pods. Blocks. What fails here is removed with the container.
    pub(crate) fn trim_bundle(&self, id: &str) {
        let Ok(record) = self.record(id) else { return };
        // Hooks and other runtimes may still read the bundle.
        if record.end.is_none() || !record.hooks.is_empty() || self.oci_runtime(&record.sandbox).is_some() {
            return;
        }
        let folder = self.container_dir(&record);
        unmount(&folder.join("rootfs"));
        for name in ["config.json", root_plan::FILE, crate::stage::FILE, "seccomp.bpf", "pid"] {
            let _ = fs::remove_file(folder.join(name));
        }
        // The folder itself shows that the container was launched.
        for entry in fs::read_dir(folder.join("state")).into_iter().flatten().flatten() {
            let _ = coracle_host::tree::remove(&entry.path());
        }
    }

    /// Removes a container's mounts and files.
    fn erase(&self, sandbox: &str, id: &str) {
        let folder = self.sandbox_dir(sandbox).join(id);
        unmount(&folder.join("rootfs"));
        for path in [folder.clone(), self.writable_dir(id)] {
            if let Err(error) = super::sandbox::remove_with_mounts(&path)
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(container = %id, path = %path.display(), %error, "failed to remove the files of a container");
            }
        }
        let _ = fs::remove_file(folder.with_file_name(format!("{id}.exit")));
        self.inner.images.release(id);
    }

    pub(crate) async fn update_resources(&self, id: &str, resources: &LinuxContainerResources) -> RuntimeResult<()> {
        let record = {
            let mut state = self.inner.state.lock();
            let container = state.containers.get_mut(id).ok_or_else(|| no_container(id))?;
            if container.phase == Phase::Running {
                self.inner
                    .cgroups
                    .apply(&container.record.cgroup, resources)
                    .map_err(step("set the container's limits"))?;
            } else if container.phase == Phase::Exited {
                return Err(RuntimeError::WrongState(format!("container {id:?} is not running")));
            }
            container.record.config.linux.resources.merge(resources);
            container.record.clone()
        };
        record::save(&self.container_dir(&record).join("container.json"), &record).map_err(step("record the container"))
    }

    pub(crate) async fn reopen_log(&self, id: &str) -> RuntimeResult<()> {
        let (_, shim) = self.shim_of(id)?;
        shim.call(Request::ReopenLog { container: id.to_owned() }, Vec::new()).await?;
        Ok(())
    }
}

/// A refusal in the words that upstream's events have.
fn start_error(error: CallError) -> RuntimeError {
    RuntimeError::Start(summary(&error.message()))
}

/// The helper says its log first, deepest cause on top, and the error last.
fn summary(said: &str) -> String {
    // libcontainer also reports a cgroup that is still busy, which the agent removes in any case.
    let said = said.split(". error during cleanup: ").next().unwrap_or(said);
    let lines: Vec<&str> = said.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    match (lines.first(), lines.last()) {
        (Some(first), Some(last)) => match last.split_once(helper::CAUSE) {
            Some((_, cause)) => cause.to_owned(),
            None if lines.len() > 1 && !last.contains(first) => format!("{last}: {first}"),
            None => (*last).to_owned(),
        },
        _ => "the container could not be created".to_owned(),
    }
}

/// The number of a signal as images and pods write it; SIGTERM for what is unknown, as upstream.
pub(crate) fn signal_number(name: &str) -> i32 {
    if let Ok(number) = name.parse::<i32>() {
        return if (1..=64).contains(&number) { number } else { libc::SIGTERM };
    }
    let upper = name.to_ascii_uppercase();
    let bare = upper.strip_prefix("SIG").unwrap_or(&upper);
    for (base, prefix) in [(34, "RTMIN+"), (34, "RTMIN"), (64, "RTMAX-"), (64, "RTMAX")] {
        if let Some(offset) = bare.strip_prefix(prefix) {
            let offset = if offset.is_empty() { 0 } else { offset.parse().unwrap_or(0) };
            let number = if base == 34 { base + offset } else { base - offset };
            return if (34..=64).contains(&number) { number } else { libc::SIGTERM };
        }
    }
    format!("SIG{bare}").parse::<nix::sys::signal::Signal>().map_or(libc::SIGTERM, |signal| signal as i32)
}

/// libcontainer writes to `rootfs/dev` before it enters the root, where a link of the image would lead to the node.
fn remove_dev_link(rootfs: &Path) -> io::Result<()> {
    let dev = rootfs.join("dev");
    if dev.is_symlink() { fs::remove_file(dev) } else { Ok(()) }
}

fn thermal_paths() -> Vec<String> {
    let cpus = fs::read_dir("/sys/devices/system/cpu").into_iter().flatten().flatten();
    let paths = cpus.map(|cpu| cpu.path().join("thermal_throttle")).filter(|path| path.exists());
    paths.map(|path| path.to_string_lossy().into_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_about_its_cause_alone() {
        let said = "failed to validate\nexec failed with error cause: exec: \"/etc\": permission denied. error during cleanup: \
                    failed to cleanup container: could not delete";
        assert_eq!(summary(said), "exec: \"/etc\": permission denied");
    }

    #[test]
    fn a_command_of_several_lines_stays_behind_the_wording_that_hides_it() {
        let cause = helper::cause("exec: \"a /b\\nc\": stat a /b\nc: no such file or directory");
        let said = format!("failed to initialize container process: {cause}\nexec failed with error {cause}");
        assert_eq!(summary(&said), r#"exec: "a /b\nc": stat a /b\nc: no such file or directory"#);
    }

    #[test]
    fn signals_are_understood_in_every_spelling() {
        for (name, number) in [
            ("SIGTERM", 15),
            ("term", 15),
            ("9", 9),
            ("SIGRTMIN+3", 37),
            ("RTMAX-1", 63),
            ("SIGRTMIN", 34),
            ("SIGQUIT", 3),
            ("", 15),
            ("SIGNOPE", 15),
            ("0", 15),
            ("99", 15),
            ("SIGRTMIN+99", 15),
        ] {
            assert_eq!(signal_number(name), number, "{name}");
        }
    }
}
