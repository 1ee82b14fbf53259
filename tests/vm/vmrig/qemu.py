"""Creating, starting and removing machines."""
import contextlib
import shutil
import subprocess

from . import network
from .host import RigError, locked, run
from .machine import Machine
from .settings import ACCELERATOR, AGENT_PORTS, BASE, STATE

# A machine keeps these settings for its next start.
DEFAULTS = {"mem": "512M", "cpus": 1, "icount": False, "append": "", "net": ["0"], "data": None}
# x86-64-v2. Emulating AVX would only make the guest slower.
EMULATED_CPU = "qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt,+rdrand,+rdseed"
# QEMU rejects invalid arguments within this many seconds.
EARLY_EXIT_TIMEOUT = 0.3


def power_on(name, options):
    with locked(STATE / "lock"):
        machine = Machine(name)
        if machine.is_running():
            raise RigError(f"{name} is already running")
        if not machine.config:
            machine.config["id"] = choose_id(options.id)
            shutil.rmtree(machine.dir, ignore_errors=True)
            machine.dir.mkdir(parents=True)
        for key, default in DEFAULTS.items():
            given = getattr(options, key)
            machine.config[key] = machine.config.get(key, default) if given is None else given
        network.attach(machine)
        if options.fresh or not machine.disk.exists():
            run("qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b", BASE / "base.img", machine.disk)
        for stale_socket in (machine.dir / "qmp", *machine.dir.glob("a?")):
            stale_socket.unlink(missing_ok=True)
        with open(machine.dir / "qemu.log", "w") as log:
            process = subprocess.Popen([*network.ENTER, *command_line(machine, options)], cwd=machine.dir,
                                       stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
        machine.save(process.pid)
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(EARLY_EXIT_TIMEOUT)
        raise RigError(f"{name} failed to start: {(machine.dir / 'qemu.log').read_text()}")
    return machine


def choose_id(requested):
    used = {machine.config["id"] for machine in Machine.all()}
    if requested is None:
        return min(set(range(11, 251)) - used)
    if requested in used or not 0 < requested < 254:
        raise RigError(f"--id {requested} is in use or not between 1 and 253")
    return requested


def command_line(machine, options):
    config, is_emulated = machine.config, ACCELERATOR == "tcg"
    # guest/init reads the vmrig.* parameters.
    kernel_parameters = (f"console=ttyS0 quiet net.ifnames=0 vmrig.name={machine.name} vmrig.id={config['id']} "
                         f"vmrig.nets={','.join(map(str, machine.networks()))} vmrig.route={'' if options.no_route else 'y'} "
                         + config["append"])
    # The programs of Kubernetes overflow a smaller cache of translations. It takes memory only as it fills.
    emulator = f"tcg,thread={'single' if config['icount'] else 'multi'},tb-size={1024 if config['icount'] else 256}"
    command = [
        "qemu-system-x86_64", "-name", f"vmrig-{machine.name}", "-M", "q35", "-smp", str(config["cpus"]), "-m", config["mem"],
        "-accel", emulator if is_emulated else ACCELERATOR, "-cpu", EMULATED_CPU if is_emulated else "host",
        "-nodefaults", "-no-user-config", "-display", "none", "-rtc", f"clock=vm,base={options.rtc or 'utc'}",
        "-kernel", BASE / "vmlinux", "-initrd", BASE / "initrd", "-append", kernel_parameters,
        "-drive", "if=none,id=hd0,file=disk.qcow2,format=qcow2,cache=writeback,discard=unmap", "-device", "virtio-blk-pci,drive=hd0",
        "-device", "virtio-rng-pci", "-device", "virtio-serial-pci", "-qmp", "unix:qmp,server=on,wait=off",
        "-chardev", "file,id=console,path=console.log,append=on", "-serial", "chardev:console",
    ]
    if config["icount"] and is_emulated:
        command += ["-icount", "shift=0"]
    for port in range(AGENT_PORTS):
        command += ["-chardev", f"socket,id=a{port},path=a{port},server=on,wait=off",
                    "-device", f"virtserialport,chardev=a{port},name=vmrig.{port}"]
    if config["data"]:
        command += ["-drive", f"if=none,id=hd1,format=raw,readonly=on,file={config['data']}", "-device", "virtio-blk-pci,drive=hd1"]
    for number in machine.networks():
        command += ["-netdev", f"tap,id=n{number},ifname={machine.tap(number)},script=no,downscript=no",
                    "-device", f"virtio-net-pci,netdev=n{number},id=e{number},romfile=,mac={machine.mac(number)}"]
    return command


def remove(machines):
    """Kills the machines and deletes their disks. The network is removed with the last machine."""
    for machine in machines:
        machine.cut_power()
        network.detach(machine)
        shutil.rmtree(machine.dir)
    if not Machine.all():
        network.remove()
