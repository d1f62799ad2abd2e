"""Limits and measures the CPU use of process trees, with cgroup v1 or v2. Needs root."""

import os
import time
from contextlib import suppress
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
# The kernel enforces a quota once per period, so a throttled worker stalls for at most this long.
# That is far below the timeouts of the health checks.
PERIOD_US = 50_000


class CpuGroup:
    """A new cgroup that holds a process and all its descendants, initially without a limit."""

    def __init__(self, name, pids):
        self.is_v2 = (ROOT / "cgroup.controllers").exists()
        if self.is_v2:
            (ROOT / "cgroup.subtree_control").write_text("+cpu")
        name = f"atoll-scale-{os.getpid()}-{name}"
        # Version 1 may mount the 2 controllers together or apart.
        self.cpu, self.accounting = (
            (ROOT / ("" if self.is_v2 else controller)).resolve() / name for controller in ("cpu", "cpuacct")
        )
        for directory in {self.cpu, self.accounting}:
            directory.mkdir()
            # Parents move first, so that a child that starts meanwhile is not missed.
            pending = list(pids)
            while pending:
                pid = pending.pop()
                move(pid, directory)
                pending += children(pid)

    def limit(self, cpus):
        """Sets the limit in CPUs. None removes it."""
        quota_us = cpus and round(cpus * PERIOD_US)
        if self.is_v2:
            (self.cpu / "cpu.max").write_text(f"{quota_us or 'max'} {PERIOD_US}")
        else:
            (self.cpu / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (self.cpu / "cpu.cfs_quota_us").write_text(str(quota_us or -1))

    def cpu_seconds(self):
        """Returns the CPU time that the cgroup has used."""
        if self.is_v2:
            fields = dict(line.split() for line in (self.cpu / "cpu.stat").read_text().splitlines())
            return int(fields["usage_usec"]) / 1e6
        return int((self.accounting / "cpuacct.usage").read_text()) / 1e9

    def remove(self):
        """Moves any remaining processes to the root cgroup, and removes this one."""
        for directory in {self.cpu, self.accounting}:
            # An exiting process cannot move, and keeps its cgroup busy for a moment.
            for _ in range(50):
                for pid in (directory / "cgroup.procs").read_text().split():
                    move(pid, directory.parent)
                with suppress(OSError):
                    directory.rmdir()
                    break
                time.sleep(0.1)


def move(pid, directory):
    with suppress(ProcessLookupError):
        (directory / "cgroup.procs").write_text(str(pid))


def children(parent):
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            if int(stat.read_text().rpartition(")")[2].split()[1]) == parent:
                found.append(int(stat.parent.name))
    return found


def machine_cpu_seconds():
    """Returns the time that all CPUs together were not idle or waiting for I/O."""
    user, nice, system, _, _, irq, softirq, steal = map(int, Path("/proc/stat").read_text().split()[1:9])
    return (user + nice + system + irq + softirq + steal) / os.sysconf("SC_CLK_TCK")
