"""What the checks share: running commands, polling, building the image, and running containers of it.

`./dev package-check` starts a check in new mount, network and PID namespaces, with the directory of the packages and a
work directory whose `root` is a minimal Debian.
"""

import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

PACKAGES, WORK = Path(sys.argv[1]), Path(sys.argv[2])
DEPLOY = Path(__file__).resolve().parent.parent
WAIT_SECONDS_MAX = 180
Command = Sequence[str | Path]


def attempt(command: Command, stdin: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=WAIT_SECONDS_MAX, check=False)


def run(command: Command, stdin: str = "") -> str:
    """Returns the standard output of a command that must succeed."""
    done = attempt(command, stdin)
    assert done.returncode == 0, f"{shlex.join(map(str, command))}: exit {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


def wait_until(what: str, is_reached: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not is_reached():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.5)


def passed(what: str) -> None:
    print(f"ok: {what}", flush=True)


def start(name: str, command: Command) -> "subprocess.Popen[bytes]":
    """Starts a process in the background, with its output in the work directory."""
    with (WORK / f"{name}.log").open("ab") as log:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


@dataclass
class Mount:
    source: Path
    target: str
    is_read_only: bool = False


@dataclass
class Container:
    name: str
    address: str
    process: "subprocess.Popen[bytes]"
    #: Followed by a command, this runs it as `docker exec` would.
    enter: list[str]
    command: Sequence[str]

    def restart(self) -> None:
        """Starts the command again after it has ended, with the same address and volumes."""
        self.process = start(self.name, [*self.enter, *self.command])

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait(WAIT_SECONDS_MAX) == 0


class Runtime:
    """Stands in for a container engine: a read-only root, an address on a bridge, and names in /etc/hosts."""

    def __init__(self) -> None:
        self.build_image()
        self.names: dict[str, str] = {"localhost": "127.0.0.1"}
        self.started = 0
        self.publish()
        run(["mount", "-t", "tmpfs", "tmpfs", "/run"])
        setup = "link set lo up\nlink add pods type bridge\naddr add 10.99.0.1/24 dev pods\nlink set pods up\n"
        run(["ip", "-batch", "-"], setup)

    def build_image(self) -> None:
        buildah = ["buildah", "--root", f"{WORK}/images", "--runroot", f"{WORK}/buildah"]
        base = run([*buildah, "from", "scratch"]).strip()
        run([*buildah, "add", base, WORK / "root", "/"])
        run([*buildah, "commit", "--rm", "--disable-compression", base, "localhost/base"])
        flags = ["--isolation", "chroot", "--pull-never", "--build-arg", "BASE=localhost/base", "-t", "kvorum"]
        run([*buildah, "build", *flags, "-f", DEPLOY / "Containerfile", PACKAGES])
        self.image = json.loads(run([*buildah, "inspect", "--type", "image", "kvorum"]))["OCIv1"]["config"]
        self.root = Path(run([*buildah, "mount", run([*buildah, "from", "--pull-never", "kvorum"]).strip()]).strip())
        passed("the image is built")

    def publish(self, name: str = "localhost", address: str = "127.0.0.1") -> None:
        self.names[name] = address
        (WORK / "hosts").write_text("".join(f"{address} {name}\n" for name, address in self.names.items()))

    def volume(self, name: str) -> Path:
        """A directory of the image's user, which is created on first use."""
        directory = WORK / "volumes" / name
        directory.mkdir(parents=True, exist_ok=True)
        os.chown(directory, *map(int, self.image["User"].split(":")))
        return directory

    def wipe(self, name: str) -> None:
        shutil.rmtree(self.volume(name))

    def start(self, name: str, command: Sequence[str], env: Mapping[str, str], mounts: Sequence[Mount]) -> Container:
        """Starts a container at an address that none has had. Its name is not published."""
        self.started += 1
        net, address = f"c{self.started}", f"10.99.0.{self.started + 1}"
        outside = f"netns add {net}\nlink add {net} master pods up type veth peer name eth0 netns {net}\n"
        run(["ip", "-batch", "-"], outside)
        run(["ip", "-n", net, "-batch", "-"], f"link set lo up\naddr add {address}/24 dev eth0\nlink set eth0 up\n")
        root = WORK / "roots" / net
        root.mkdir(parents=True)
        for mount in mounts:
            Path(f"{self.root}{mount.target}").mkdir(parents=True, exist_ok=True)
        (self.root / "etc/hosts").touch()
        system = [Mount(self.root, "", True), Mount(WORK / "hosts", "/etc/hosts", True), Mount(Path("/proc"), "/proc")]
        for mount in [*system, Mount(Path("/dev"), "/dev"), *mounts]:
            run(["mount", "--bind", "-o", "ro" if mount.is_read_only else "rw", mount.source, f"{root}{mount.target}"])
        variables = [*self.image["Env"], *(f"{name}={value}" for name, value in env.items())]
        enter = ["nsenter", f"--net=/run/netns/{net}", "chroot", f"--userspec={self.image['User']}", str(root)]
        enter += ["env", "-i", "PATH=/usr/local/bin:/usr/bin:/bin", *variables]
        command = command or self.image["Cmd"]
        return Container(name, address, start(name, [*enter, *command]), enter, command)
