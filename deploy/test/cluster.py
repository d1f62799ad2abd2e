"""Controls a Docker Compose cluster under test: an existing one, or a temporary one."""

import http.client
import json
import os
import shutil
import socket
import subprocess
from pathlib import Path

from checks import check, wait_until

ROOT = Path(__file__).resolve().parents[2]
ALL_PROFILES = ["--profile", "more-workers", "--profile", "sample", "--profile", "monitoring"]
# The services that build the images of these services.
IMAGE_BUILDERS = {"coordinator-1": "secrets", "worker-1": "check-postgres"}
# Takes the place of the Rust image if ATOLL_TEST_BINARIES names a directory with both binaries.
BINARIES_IMAGE = "atoll-binaries:test"
BINARIES_DOCKERFILE = """
FROM debian:bookworm-slim
COPY atoll atoll-agent /binaries/
"""
STARTUP_TIMEOUT_SECONDS = 240
# Much longer than the coordinator's default deadline of 5 s.
REQUEST_TIMEOUT_SECONDS = 15
COMMAND_TIMEOUT_SECONDS = 120


def succeeds(*command):
    return shutil.which(command[0]) and subprocess.run(command, capture_output=True, check=False).returncode == 0


def missing_prerequisite():
    """Returns the reason why container tests cannot run on this machine, or None if they can."""
    if not succeeds("docker", "version"):
        return "Docker is not available."
    return None if find_compose() else "Docker Compose is not available."


def find_compose():
    return next(
        (command for command in (["docker-compose"], ["docker", "compose"]) if succeeds(*command, "version")), None
    )


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


def docker(*arguments, must_succeed=True, timeout_seconds=COMMAND_TIMEOUT_SECONDS):
    """Runs a Docker command. Returns its output, or if not `must_succeed`, whether it succeeded."""
    result = subprocess.run(
        ["docker", *arguments],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=timeout_seconds,
        check=False,
    )
    if not must_succeed:
        return result.returncode == 0
    check(result.returncode == 0, f"docker {' '.join(arguments)} exited with {result.returncode}:\n{result.stdout}")
    return result.stdout


def build_binaries_image(directory, tag=BINARIES_IMAGE):
    subprocess.run([ROOT / "deploy" / "test" / "base-images", "debian:bookworm-slim"], check=True)
    command = ["docker", "build", "--quiet", "--tag", tag, "--file=-", directory]
    subprocess.run(command, input=BINARIES_DOCKERFILE, text=True, check=True)


class Cluster:
    """A running Compose project, accessed through its load balancer's port on loopback."""

    def __init__(self, project, port=None):
        self.project = project
        self.port = port or self.published_port("balancer", "7700/tcp")

    def published_port(self, service, container_port):
        bindings = self.container(service)["NetworkSettings"]["Ports"].get(container_port)
        check(bindings, f"port {container_port} of {service} is not published")
        return int(bindings[0]["HostPort"])

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port}"

    def containers(self, *options):
        ids = docker("ps", "--quiet", "--filter", f"label=com.docker.compose.project={self.project}", *options).split()
        return json.loads(docker("inspect", *ids)) if ids else []

    def container(self, service):
        """Returns the `docker inspect` data of a service's container, even if it is stopped."""
        found = self.containers("--all", "--filter", f"label=com.docker.compose.service={service}")
        check(len(found) == 1, f"expected 1 {service} container in project {self.project}, found {len(found)}")
        return found[0]

    def services(self, prefix):
        names = [container["Config"]["Labels"]["com.docker.compose.service"] for container in self.containers()]
        return sorted(name for name in names if name.startswith(prefix))

    def health(self):
        """Returns the status of each running service that has a health check."""
        states = [
            (container["Config"]["Labels"]["com.docker.compose.service"], container["State"])
            for container in self.containers()
        ]
        return {service: state["Health"]["Status"] for service, state in states if "Health" in state}

    def wait_until_healthy(self, count):
        healthy = ["healthy"] * count
        wait_until(
            lambda: list(self.health().values()) == healthy,
            STARTUP_TIMEOUT_SECONDS,
            lambda: f"expected {count} healthy containers: {self.health()}",
        )

    def request(self, method, path, body=None):
        """Sends a request through the load balancer, and returns the status and the JSON body."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=REQUEST_TIMEOUT_SECONDS)
        try:
            connection.request(
                method, path, body and json.dumps(body), {"Content-Type": "application/json"} if body else {}
            )
            response = connection.getresponse()
            return response.status, json.loads(response.read())
        finally:
            connection.close()

    def get(self, path):
        status, response = self.request("GET", path)
        check(status == 200, f"GET {path}: {status} {response}")
        return response

    def recreate_collection(self, name, dimensions):
        """Creates an empty collection, dropping any old one, and waits for every coordinator."""
        path = f"/v1/collections/{name}"
        status, response = self.request("DELETE", path)
        check(status in (200, 404), f"failed to drop collection {name}: {status} {response}")
        status, response = self.request("PUT", path, {"dimensions": dimensions, "metric": "l2"})
        check(status == 201, f"failed to create collection {name}: {status} {response}")
        # The load balancer rotates between the coordinators, so require several successes in a row.
        wait_until(
            lambda: all(self.request("GET", f"{path}/namespaces/any")[0] == 200 for _ in range(9)),
            REQUEST_TIMEOUT_SECONDS,
            lambda: f"collection {name} has not reached every coordinator",
        )

    def shard_counts_by_group(self):
        return {group["group"]: group["shards"] for group in self.get("/v1/admin/groups")["groups"]}


class TemporaryCluster(Cluster):
    """A Compose project with a unique name and port, so that it cannot affect other clusters."""

    def __init__(self, name, extra_files=(), environment=None):
        super().__init__(f"atoll-{name}-{os.getpid()}", free_port())
        self.log_path = ROOT / "target" / f"{name}.log"
        overrides = {
            "COMPOSE_PROJECT_NAME": self.project,
            "ATOLL_TAG": "test",
            "ATOLL_PORT": str(self.port),
            "ATOLL_ADDRESS": "127.0.0.1",
        }
        self.binaries_dir = os.environ.get("ATOLL_TEST_BINARIES")
        if self.binaries_dir:
            overrides["RUST_IMAGE"] = BINARIES_IMAGE
        self.environment = {**os.environ, **overrides, **(environment or {})}
        self.compose_command = [*find_compose()]
        for file in (ROOT / "deploy" / "compose.yaml", *extra_files):
            self.compose_command += ["-f", str(file)]

    def compose(self, *arguments):
        """Runs a Compose command and returns its output."""
        result = subprocess.run(
            [*self.compose_command, *arguments],
            env=self.environment,
            stdin=subprocess.DEVNULL,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
        )
        check(result.returncode == 0, f"{' '.join(arguments)} exited with {result.returncode}:\n{result.stdout}")
        return result.stdout

    def build(self, *services):
        """Builds the images of `services`, or by default of all services without a profile."""
        if self.binaries_dir:
            build_binaries_image(self.binaries_dir)
        subprocess.run([ROOT / "deploy" / "test" / "base-images"], env=self.environment, check=True)
        self.compose("build", *(IMAGE_BUILDERS.get(service, service) for service in services))

    def save_logs(self):
        self.log_path.parent.mkdir(exist_ok=True)
        with self.log_path.open("w", encoding="utf-8") as logs:
            for command in (["ps"], ["logs", "--no-color", "--timestamps"]):
                subprocess.run(
                    [*self.compose_command, *ALL_PROFILES, *command],
                    env=self.environment,
                    stdout=logs,
                    stderr=logs,
                    check=False,
                )

    def tear_down(self):
        self.compose(*ALL_PROFILES, "down", "--volumes", "--remove-orphans", "--timeout", "20")
