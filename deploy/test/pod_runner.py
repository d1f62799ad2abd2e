"""Runs a namespace's pods in Docker, in place of the kubelets and a storage provisioner.

It supports only the fields that the Helm chart uses. It is harsher than most clusters in 2 ways: a new
pod gets the address that another pod had before, and `fsGroup` applies at every start.
"""

import base64
import http.client
import os
import re
import ssl
import subprocess
import tempfile
import threading
import time
import traceback
from pathlib import Path

from checks import check
from cluster import docker

POLL_INTERVAL_SECONDS = 0.5
# The positions of the pods' addresses in the subnet.
ADDRESS_RANGE = range(10, 40)
UNIT_BYTES = {"Mi": 2**20, "Gi": 2**30}
# A kubelet does not verify the certificate of an HTTPS probe.
PROBE_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
PROBE_TLS.check_hostname = False
PROBE_TLS.verify_mode = ssl.CERT_NONE


class PodRunner(threading.Thread):
    """Provisions a volume for each claim, and starts a `RunningPod` for each scheduled pod."""

    def __init__(self, control_plane, namespace, directory, log_dir):
        super().__init__(daemon=True)
        self.control_plane = control_plane
        self.namespace = namespace
        self.path = f"/api/v1/namespaces/{namespace}"
        self.directory = directory
        self.log_dir = log_dir
        # Every pod that has been started, by UID.
        self.pods = {}
        # Container exits, failed liveness probes and errors of the runner. A healthy cluster has none.
        self.incidents = []
        # Called with a pod's name before its container gets SIGTERM.
        self.before_stop = lambda name: None
        self.stopping = threading.Event()
        self.free_addresses = [str(control_plane.subnet[position]) for position in ADDRESS_RANGE]
        self.last_addresses = {}
        self.address_lock = threading.Lock()

        self.resolv_conf = directory / "resolv.conf"
        search = f"{namespace}.svc.cluster.local svc.cluster.local cluster.local"
        self.resolv_conf.write_text(
            f"nameserver {control_plane.address}\nsearch {search}\noptions ndots:5\n", encoding="utf-8"
        )
        self.resolv_conf.chmod(0o644)

    def run(self):
        try:
            while not self.stopping.wait(POLL_INTERVAL_SECONDS):
                self.provision_volumes()
                self.sync_pods()
        except Exception:
            self.incidents.append(traceback.format_exc())

    def stop(self):
        self.stopping.set()
        self.join()
        for pod in self.pods.values():
            pod.join()

    def pod(self, name):
        """Returns the latest pod with this name."""
        return [pod for pod in list(self.pods.values()) if pod.name == name][-1]

    def provision_volumes(self):
        for claim in self.control_plane.get(f"{self.path}/persistentvolumeclaims")["items"]:
            uid = claim["metadata"]["uid"]
            if (self.directory / uid).exists():
                continue

            (self.directory / uid).mkdir()
            spec = {
                "capacity": claim["spec"]["resources"]["requests"],
                "accessModes": claim["spec"]["accessModes"],
                "hostPath": {"path": str(self.directory / uid)},
                "claimRef": {"namespace": self.namespace, "name": claim["metadata"]["name"], "uid": uid},
            }
            self.control_plane.create("/api/v1/persistentvolumes", {"metadata": {"name": uid}, "spec": spec})

    def sync_pods(self):
        for manifest in self.control_plane.get(f"{self.path}/pods")["items"]:
            uid = manifest["metadata"]["uid"]
            if uid not in self.pods and manifest["spec"].get("nodeName"):
                pod = RunningPod(self, manifest)
                self.pods[uid] = pod
                pod.start()
            if uid in self.pods and "deletionTimestamp" in manifest["metadata"]:
                self.pods[uid].is_deleted = True

    def take_address(self, name):
        """Returns the address that was released last, unless the pod's predecessor had it."""
        with self.address_lock:
            address = next(free for free in self.free_addresses if free != self.last_addresses.get(name))
            self.free_addresses.remove(address)
            self.last_addresses[name] = address
            return address

    def release_address(self, address):
        with self.address_lock:
            self.free_addresses.insert(0, address)


class RunningPod(threading.Thread):
    """Runs one pod's container and probes, and reports its status, until the pod is deleted."""

    def __init__(self, runner, manifest):
        super().__init__(name=manifest["metadata"]["name"], daemon=True)
        self.runner = runner
        self.control_plane = runner.control_plane
        self.manifest = manifest
        self.uid = manifest["metadata"]["uid"]
        self.spec = manifest["spec"]
        (self.container,) = self.spec["containers"]
        self.path = f"{runner.path}/pods/{self.name}"
        self.id = f"{self.control_plane.name}-{self.name}-{self.uid[:8]}"
        self.address = runner.take_address(self.name)
        self.is_deleted = False
        self.is_ready = False
        # The data of the mounted Secrets and ConfigMaps, by volume name.
        self.projected = {}

    def run(self):
        try:
            docker("run", "--detach", *self.docker_arguments())
            self.report_status()
            self.probe_until_deleted()

            if self.is_deleted:
                self.runner.before_stop(self.name)
                grace_seconds = self.spec["terminationGracePeriodSeconds"]
                docker("stop", "-t", str(grace_seconds), self.id, timeout_seconds=2 * grace_seconds)
                status = docker("inspect", "--format={{.State.ExitCode}}", self.id).strip()
                check(status == "0", f"the container exited with {status} after SIGTERM")
        except Exception:
            self.runner.incidents.append(f"{self.name}: {traceback.format_exc()}")
        finally:
            self.remove()

    def remove(self):
        with (self.runner.log_dir / f"{self.name}.log").open("a", encoding="utf-8") as log:
            subprocess.run(["docker", "logs", self.id], stdout=log, stderr=log, check=False)
        docker("rm", "--force", self.id, must_succeed=False)

        self.is_ready = False
        self.runner.release_address(self.address)
        if self.is_deleted:
            self.control_plane.request(
                "DELETE", self.path, {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
            )

    def exec(self, *command, must_succeed=True):
        """Runs a command as `kubectl exec` would, and returns its output."""
        arguments = ["docker", "exec", self.id, *command]
        result = subprocess.run(
            arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=600, check=False
        )
        check(
            result.returncode == 0 or not must_succeed, f"{' '.join(command)} failed in {self.name}:\n{result.stdout}"
        )
        return result.stdout

    def logs(self):
        return docker("logs", self.id)

    def docker_arguments(self):
        user = self.spec["securityContext"]
        security = self.container["securityContext"]
        memory = self.container["resources"]["limits"]["memory"]
        arguments = [
            f"--name={self.id}",
            f"--hostname={self.spec['hostname']}",
            f"--network={self.control_plane.name}",
            f"--ip={self.address}",
            f"--volume={self.runner.resolv_conf}:/etc/resolv.conf:ro",
            f"--user={user['runAsUser']}:{user['runAsGroup']}",
            f"--group-add={user['fsGroup']}",
            f"--memory={int(memory[:-2]) * UNIT_BYTES[memory[-2:]]}",
            f"--read-only={security['readOnlyRootFilesystem']}",
            f"--security-opt=no-new-privileges={not security['allowPrivilegeEscalation']}",
            *(f"--cap-drop={capability}" for capability in security["capabilities"]["drop"]),
            f"--init={self.spec.get('shareProcessNamespace', False)}",
            "--no-healthcheck",
            # A substitute base image may have this machine's proxy settings.
            "--env=NO_PROXY=*",
            *(f"--env={name}={value}" for name, value in self.environment().items()),
        ]

        volumes = {volume["name"]: volume for volume in self.spec["volumes"]}
        arguments += [self.mount_option(volumes[mount["name"]], mount) for mount in self.container["volumeMounts"]]

        program, *command = self.container["command"]
        return [*arguments, f"--entrypoint={program}", self.container["image"], *command]

    def environment(self):
        values = {}
        for variable in self.container["env"]:
            if "valueFrom" in variable:
                section, field = variable["valueFrom"]["fieldRef"]["fieldPath"].split(".")
                values[variable["name"]] = self.manifest[section][field]
            else:
                # A value can refer only to earlier variables.
                values[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda match: values[match[1]], variable["value"])
        return values

    def mount_option(self, volume, mount):
        if "emptyDir" in volume:
            return f"--tmpfs={mount['mountPath']}:mode=1777"

        if "persistentVolumeClaim" in volume:
            claim = f"{self.runner.path}/persistentvolumeclaims/{volume['persistentVolumeClaim']['claimName']}"
            source = self.runner.directory / self.control_plane.get(claim)["spec"]["volumeName"]
            subprocess.run(["chgrp", "-R", str(self.spec["securityContext"]["fsGroup"]), source], check=True)
            subprocess.run(["chmod", "-R", "g+rwX", source], check=True)
            subprocess.run(["find", source, "-type", "d", "-exec", "chmod", "g+s", "{}", "+"], check=True)
        else:
            source = self.project(volume)

        return f"--volume={source}:{mount['mountPath']}:{'ro' if mount.get('readOnly') else 'rw'}"

    def project(self, volume):
        """Writes a Secret's or a ConfigMap's keys to a directory, and returns it.

        Like a kubelet, it replaces all files at once, by switching a symbolic link.
        """
        if "secret" in volume:
            source = volume["secret"]
            data = self.control_plane.get(f"{self.runner.path}/secrets/{source['secretName']}")["data"]
            data = {key: base64.b64decode(value) for key, value in data.items()}
        else:
            source = volume["configMap"]
            data = self.control_plane.get(f"{self.runner.path}/configmaps/{source['name']}")["data"]
            data = {key: value.encode() for key, value in data.items()}

        directory = self.runner.directory / f"{self.uid}-{volume['name']}"
        if self.projected.get(volume["name"]) == data:
            return directory

        directory.mkdir(exist_ok=True)
        version = Path(tempfile.mkdtemp(prefix="..", dir=directory))
        for path in (directory, version):
            path.chmod(0o755)

        for key, value in data.items():
            (version / key).write_bytes(value)
            os.chown(version / key, 0, self.spec["securityContext"]["fsGroup"])
            (version / key).chmod(source["defaultMode"] | 0o440)
            if not (directory / key).is_symlink():
                (directory / key).symlink_to(f"..data/{key}")

        (directory / "..new").symlink_to(version.name)
        (directory / "..new").replace(directory / "..data")
        self.projected[volume["name"]] = data
        return directory

    def probe_until_deleted(self):
        liveness = Probe(self, "livenessProbe")
        readiness = Probe(self, "readinessProbe")

        while not self.is_deleted and not self.runner.stopping.wait(POLL_INTERVAL_SECONDS):
            if liveness.run_if_due():
                # A kubelet would restart the container, which no step of the test should cause.
                check(not liveness.has_failed(), "the liveness probe failed")
                check(
                    docker("inspect", "--format={{.State.Running}}", self.id).strip() == "true", "the container exited"
                )
                for volume in self.spec["volumes"]:
                    if "secret" in volume:
                        self.project(volume)

            if readiness.run_if_due():
                is_ready = readiness.failures == 0 or (self.is_ready and not readiness.has_failed())
                if is_ready != self.is_ready:
                    self.is_ready = is_ready
                    self.report_status()

    def report_status(self):
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        status = {
            "phase": "Running",
            "podIP": self.address,
            "podIPs": [{"ip": self.address}],
            "conditions": [{"type": "Ready", "status": str(self.is_ready), "lastTransitionTime": now}],
        }
        code, response = self.control_plane.request("PATCH", f"{self.path}/status", {"status": status})
        check(code == 200, f"failed to report the status: {response}")


class Probe:
    """One `httpGet` probe of a pod."""

    def __init__(self, pod, kind):
        self.settings = pod.container[kind]
        self.address = pod.address
        ports = {port["name"]: port["containerPort"] for port in pod.container["ports"]}
        self.port = ports[self.settings["httpGet"]["port"]]
        self.due_at = 0
        # The number of consecutive failures.
        self.failures = 0

    def has_failed(self):
        return self.failures >= self.settings["failureThreshold"]

    def run_if_due(self):
        """Returns whether the probe ran."""
        if time.monotonic() < self.due_at:
            return False

        self.due_at = time.monotonic() + self.settings["periodSeconds"]
        self.failures = 0 if self.succeeds() else self.failures + 1
        return True

    def succeeds(self):
        request, timeout = self.settings["httpGet"], self.settings["timeoutSeconds"]
        if request["scheme"] == "HTTPS":
            connection = http.client.HTTPSConnection(self.address, self.port, timeout=timeout, context=PROBE_TLS)
        else:
            connection = http.client.HTTPConnection(self.address, self.port, timeout=timeout)

        try:
            connection.request("GET", request["path"])
            return 200 <= connection.getresponse().status < 400
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()
