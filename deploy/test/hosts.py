"""Fault injection primitives: stop, kill, pause and partition the containers of a cluster."""

import shutil
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

from checks import check, wait_until
from cluster import docker

READY_TIMEOUT_SECONDS = 60
SLOW_LINK_SCRIPT = Path(__file__).with_name("slow_link.py")


class Hosts:
    """The coordinator and worker containers, addressed by their Compose service names."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.coordinators = cluster.services("coordinator")
        self.workers = cluster.services("worker")
        self.slow_link = None

    def container_name(self, service):
        return self.cluster.container(service)["Name"].lstrip("/")

    def control(self, command, *services):
        """Runs `docker stop`, `kill`, `start`, `pause` or `unpause` on the services."""
        docker(command, *[self.container_name(service) for service in services])

    def leader(self):
        """Returns the service name of the Raft leader."""
        info = self.cluster.get("/v1/admin/cluster")
        check(info["leader"], "the cluster has no leader")
        return next(
            urlsplit(coordinator["http"]).hostname
            for coordinator in info["coordinators"]
            if coordinator["id"] == info["leader"]
        )

    def is_ready(self, service):
        """Runs the container's health check. A coordinator fails it while a worker is down."""
        probe = (
            ("7800", "/healthz", '"postgres_up":true')
            if service in self.workers
            else ("7700", "/readyz", '"reasons":[]')
        )
        return docker("exec", self.container_name(service), "healthy", *probe, must_succeed=False)

    def wait_until_ready(self, *services):
        for service in services:
            wait_until(
                lambda: self.is_ready(service),
                READY_TIMEOUT_SECONDS,
                lambda: f"{service} is not ready",
                interval_seconds=0.1,
            )

    def kill_postgres(self, worker):
        """Forces crash recovery with an immediate shutdown. The agent keeps running."""
        docker(
            "exec",
            self.container_name(worker),
            "sh",
            "-c",
            'kill -QUIT "$(head -n 1 /var/lib/atoll/postgres/postmaster.pid)"',
        )

    @property
    def network(self):
        return f"{self.cluster.project}_cluster"

    def disconnect(self, service):
        docker("network", "disconnect", self.network, self.container_name(service))

    def reconnect(self, service):
        docker("network", "connect", "--alias", service, self.network, self.container_name(service))

    def address(self, service):
        return self.cluster.container(service)["NetworkSettings"]["Networks"][self.network]["IPAddress"]

    def netns_command(self, service, *command):
        """Wraps a command of the Docker host to run in a container's network namespace."""
        return ["nsenter", "--target", str(self.cluster.container(service)["State"]["Pid"]), "--net", *command]

    def try_in_netns(self, service, *command):
        """Runs a command in a container's network namespace, and returns the CompletedProcess."""
        return subprocess.run(
            self.netns_command(service, *command),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )

    def run_in_netns(self, service, *command):
        result = self.try_in_netns(service, *command)
        check(
            result.returncode == 0, f"{' '.join(command)} failed in the network namespace of {service}: {result.stdout}"
        )

    def succeeds_in_netns(self, service, *command):
        """Runs a command to test whether this machine has the tools and privileges for it."""
        return (
            bool(shutil.which("nsenter") and shutil.which(command[0]))
            and self.try_in_netns(service, *command).returncode == 0
        )

    def drop_packets(self, service, *rules):
        for rule in rules:
            self.run_in_netns(service, "iptables", "--append", *rule, "--jump", "DROP")

    def clear_rules(self, service):
        for chain in ("INPUT", "OUTPUT"):
            self.run_in_netns(service, "iptables", "--flush", chain)

    def delay_packets(self, service, milliseconds):
        """Delays every packet that the container sends."""
        command = (sys.executable, str(SLOW_LINK_SCRIPT), str(milliseconds))
        self.slow_link = subprocess.Popen(
            self.netns_command(service, *command), stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        check(self.slow_link.stdout.readline(), "slow_link.py failed to start")
        self.run_in_netns(service, "iptables", "--append", "OUTPUT", "--jump", "NFQUEUE")

    def clear_delay(self, service):
        self.clear_rules(service)
        self.slow_link.communicate()
