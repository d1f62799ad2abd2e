"""Containers that run systemd, and so stand for separate machines."""

import subprocess

from cluster import docker

# Starts systemd in a new cgroup v2, which Docker does not provide on a host that uses cgroup v1.
INIT_SCRIPT = """
umount -R /sys/fs/cgroup && mkdir /run/all && mount -t cgroup2 none /run/all || exit
mkdir -p "/run/all/$HOSTNAME" && echo $$ > "/run/all/$HOSTNAME/cgroup.procs" && umount /run/all || exit
exec unshare --cgroup sh -c 'mount -t cgroup2 none /sys/fs/cgroup && exec /sbin/init'
"""
# Removes the cgroups that INIT_SCRIPT created, because Docker removes only its own.
CLEANUP_SCRIPT = """
umount -R /sys/fs/cgroup && mount -t cgroup2 none /sys/fs/cgroup || exit
for host in "$@"; do
    [ ! -d "/sys/fs/cgroup/$host" ] || find "/sys/fs/cgroup/$host" -depth -type d -exec rmdir {} +
done
"""
# The privileges that systemd needs. Not every Docker engine allows --privileged.
PRIVILEGE_OPTIONS = [
    "--cap-add=SYS_ADMIN",
    "--cap-add=NET_ADMIN",
    "--tmpfs=/run",
    "--tmpfs=/tmp",
    *(f"--security-opt={option}=unconfined" for option in ("seccomp", "apparmor", "systempaths")),
]


class Machine:
    """A container that runs systemd."""

    def __init__(self, image, number):
        self.number = number
        self.id = docker(
            "run", "--detach", "--env=container=docker", *PRIVILEGE_OPTIONS, image, "sh", "-c", INIT_SCRIPT
        ).strip()
        self.address = docker("inspect", "--format={{.NetworkSettings.IPAddress}}", self.id).strip()

    def run(self, commands, must_succeed=True):
        return docker("exec", "--env=NO_PROXY=*", self.id, "bash", "-e", "-c", commands, must_succeed=must_succeed)

    def write(self, path, text):
        subprocess.run(
            ["docker", "exec", "--interactive", self.id, "sh", "-c", f"umask 077; cat > {path}"],
            input=text,
            text=True,
            check=True,
        )

    def is_up(self):
        return self.run("systemctl is-system-running", must_succeed=False)

    def has_exited(self):
        return docker("inspect", "--format={{.State.Running}}", self.id).strip() == "false"

    def postmaster_pid(self):
        """Returns the postmaster's PID, or an empty string if PostgreSQL is not running."""
        return self.run("pgrep --full '[p]ostgres -D' || true").strip()


def save_journals(machines, path):
    """Writes the journals of the running machines to a file."""
    running = [machine for machine in machines if not machine.has_exited()]
    path.parent.mkdir(exist_ok=True)
    path.write_text("\n".join(machine.run("journalctl --no-pager") for machine in running), encoding="utf-8")


def remove_machines(image, machines):
    for machine in machines:
        docker("rm", "--force", "--volumes", machine.id)

    hosts = (machine.id[:12] for machine in machines)
    docker("run", "--rm", *PRIVILEGE_OPTIONS, image, "sh", "-c", CLEANUP_SCRIPT, "sh", *hosts)
