"""Installs, uses, upgrades and purges the Debian package under a real systemd, and then installs the tarball."""

import subprocess
from pathlib import Path

from harness import PACKAGES, WORK, attempt, passed, run, start, wait_until

ROOT = WORK / "root"


def boot() -> tuple["subprocess.Popen[bytes]", list[str]]:
    """Returns the container, and the prefix of a shell script that runs in it."""
    run(["mount", "-t", "tmpfs", "tmpfs", "/run"])
    flags = ["--quiet", "--register=no", "--keep-unit", "--private-network", "--link-journal=no", "--console=read-only"]
    machine = start("boot", ["systemd-nspawn", *flags, f"--bind-ro={PACKAGES}:/packages", "-D", ROOT, "--boot"])

    def init() -> list[str]:
        assert machine.poll() is None, (WORK / "boot.log").read_text()
        children = Path(f"/proc/{machine.pid}/task/{machine.pid}/children").read_text().split()
        return [pid for pid in children if Path(f"/proc/{pid}/root/run/systemd/private").exists()]

    wait_until("systemd", init)
    environment = ["env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin", "HOME=/root"]
    return machine, ["nsenter", "--all", "--target", init()[0], *environment, "bash", "-ec"]


def main() -> None:
    machine, shell = boot()

    def sh(script: str) -> str:
        return run([*shell, f"exec 2>&1; {script}"])

    def wait_for_value() -> None:
        wait_until("the value", lambda: "hello" in attempt([*shell, "kvctl get greeting"]).stdout)

    sh("apt-get install -y /packages/*.deb; ! systemctl is-active kvd")
    complaints = sh("systemd-analyze verify kvd.service kvorum-backup.service kvorum-backup.timer")
    assert not complaints, complaints
    print(sh("systemd-analyze security kvd.service | tail -n 1").strip())
    sh("systemctl enable --now kvd; kvctl put greeting hello --timeout 60s; systemctl reload kvd")
    assert sh("stat -c %U /proc/$(systemctl show --value -p MainPID kvd)/task") == "kvorum\n"
    assert "--peers" in sh("man kvd") and "--ttl" in sh("man kvctl-put")
    sh("source /usr/share/bash-completion/completions/kvctl; complete -p kvctl")
    sh("test -s /usr/include/kvorum/kv.proto && test -s /usr/share/doc/kvorum/examples/go/main.go")
    passed("the installed service stores a key without any editing; units, manual pages and completions load")

    sh("systemctl enable --now kvorum-backup.timer")
    sh("systemctl start kvorum-backup || { journalctl -u kvorum-backup; false; }")
    sh("kvctl backup verify /var/backups/kvorum")
    passed("the backup unit makes a backup")

    sh("dpkg-deb -R /packages/*.deb /var/tmp/next; sed -i 's/^Version: .*/&+1/' /var/tmp/next/DEBIAN/control")
    sh("dpkg-deb -Znone -b /var/tmp/next /var/tmp/next.deb; echo '# edited' >>/etc/kvorum/kvd.toml")
    before = sh("systemctl show -p MainPID kvd")
    assert "one node at a time" in sh("apt-get install -y /var/tmp/next.deb")
    assert sh("systemctl show -p MainPID kvd") == before
    sh("grep -q edited /etc/kvorum/kvd.toml; systemctl restart kvd")
    wait_for_value()
    passed("an upgrade keeps the process, the configuration and the data")

    assert "/var/lib/kvorum is kept" in sh("apt-get purge -y kvorum")
    sh("test ! -e /etc/kvorum; test -s /var/lib/kvorum/identity; ! systemctl is-active kvd")
    passed("a purge stops the service and keeps the data")

    sh("tar -xzf /packages/*.tar.gz -C /usr/local --strip-components=1; cp -r /usr/local/share/kvorum /etc")
    sh("systemctl daemon-reload; systemctl enable --now kvd")
    wait_for_value()
    passed("the tarball's service reads the same data")
    machine.terminate()
    machine.wait()


main()
