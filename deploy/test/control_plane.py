"""A real Kubernetes control plane with CoreDNS, in one container on a private Docker network.

The nodes are only API objects. `pod_runner.py` runs the pods that the scheduler assigns to them.
"""

import http.client
import ipaddress
import json
import os
import ssl
import subprocess

from checks import check, wait_until
from cluster import docker

KUBERNETES_VERSION = "1.34.3"
CONDA_PACKAGES = [
    f"kubernetes-server={KUBERNETES_VERSION}",
    f"kubernetes-node={KUBERNETES_VERSION}",
    f"kubernetes-client={KUBERNETES_VERSION}",
    "kubernetes-helm=4.2",
    "etcd=3.4",
    "coredns=1.8",
]
IMAGE = "debian:bookworm-slim"
API_PORT = 6443
NODES = ["node-1", "node-2", "node-3"]
STARTUP_TIMEOUT_SECONDS = 180
REQUEST_TIMEOUT_SECONDS = 60
COMMAND_TIMEOUT_SECONDS = 900
# Without kubelets, the node lifecycle controller would evict every pod.
START_SCRIPT = """
cd /state
etcd --data-dir /tmp/etcd --logger zap --log-level error &
kube-apiserver --bind-address=$ADDRESS --advertise-address=$ADDRESS --endpoint-reconciler-type=none \
    --etcd-servers=http://127.0.0.1:2379 --service-cluster-ip-range=10.96.0.0/16 --client-ca-file=pki/ca.crt \
    --tls-cert-file=pki/apiserver.crt --tls-private-key-file=pki/apiserver.key \
    --service-account-key-file=pki/sa.pub --service-account-signing-key-file=pki/sa.key \
    --service-account-issuer=https://kubernetes.default.svc &
until kubectl --kubeconfig=super-admin.conf get --raw /readyz; do sleep 1; done

options="--kubeconfig=super-admin.conf --leader-elect=false --secure-port=0"
kube-scheduler $options &
kube-controller-manager $options --controllers='*,-nodelifecycle' &
coredns -conf Corefile &
wait -n
"""
COREFILE = """
.:53 {
    kubernetes cluster.local {
        kubeconfig super-admin.conf kubernetes-super-admin@kubernetes
    }
}
"""


def install_tools(prefix):
    """Installs the control plane, kubectl and Helm from conda-forge."""
    command = ["micromamba", "create", "--quiet", "--yes", "--prefix", prefix, "--override-channels"]
    subprocess.run([*command, "--channel", "conda-forge", *CONDA_PACKAGES], check=True)


class ControlPlane:
    """The control plane's container and network, and a client for its API."""

    def __init__(self, name, tools_dir, state_dir):
        self.name = name
        self.tools_dir = tools_dir
        self.state_dir = state_dir
        self.subnet = None
        self.address = None
        self.tls = None

    def start(self):
        self.create_network()
        self.create_credentials()
        (self.state_dir / "Corefile").write_text(COREFILE, encoding="utf-8")

        docker(
            "run",
            "--detach",
            f"--name={self.name}",
            f"--network={self.name}",
            f"--ip={self.address}",
            "--cap-drop=ALL",
            "--sysctl=net.ipv4.ip_unprivileged_port_start=0",
            "--tmpfs=/tmp",
            f"--volume={self.tools_dir}:/tools:ro",
            f"--volume={self.state_dir}:/state:ro",
            *("--env=PATH=/tools/bin:/usr/bin:/bin", "--env=NO_PROXY=*", f"--env=ADDRESS={self.address}"),
            *(IMAGE, "bash", "-c", START_SCRIPT),
        )
        wait_until(self.has_controllers, STARTUP_TIMEOUT_SECONDS, lambda: docker("logs", "--tail=20", self.name))

        for node in NODES:
            self.add_node(node)

    def stop(self):
        docker("rm", "--force", self.name, must_succeed=False)
        docker("network", "rm", self.name, must_succeed=False)

    def create_network(self):
        # Docker accepts fixed addresses only in an explicit subnet, so let it find a free one first.
        docker("network", "create", "--internal", self.name)
        subnet = docker("network", "inspect", "--format={{(index .IPAM.Config 0).Subnet}}", self.name).strip()
        docker("network", "rm", self.name)
        docker("network", "create", "--internal", f"--subnet={subnet}", self.name)

        self.subnet = ipaddress.ip_network(subnet)
        self.address = str(self.subnet[2])

    def create_credentials(self):
        pki = self.state_dir / "pki"
        options = [f"--kubernetes-version=v{KUBERNETES_VERSION}", f"--apiserver-advertise-address={self.address}"]
        options.append(f"--cert-dir={pki}")
        self.run("kubeadm", "init", "phase", "certs", "all", *options)
        self.run(
            "kubeadm", "init", "phase", "kubeconfig", "super-admin", f"--kubeconfig-dir={self.state_dir}", *options
        )

        # The API server authorizes every client of its CA, because it has no --authorization-mode.
        self.tls = ssl.create_default_context(cafile=pki / "ca.crt")
        self.tls.load_cert_chain(pki / "apiserver-kubelet-client.crt", pki / "apiserver-kubelet-client.key")

    def has_controllers(self):
        try:
            return self.request("GET", "/api/v1/namespaces/default/serviceaccounts/default")[0] == 200
        except OSError:
            return False

    def add_node(self, name):
        capacity = {"cpu": "64", "memory": "256Gi", "pods": "110"}
        status = {"capacity": capacity, "allocatable": capacity, "conditions": [{"type": "Ready", "status": "True"}]}
        self.create(
            "/api/v1/nodes", {"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}, "status": status}
        )
        self.request("PATCH", f"/api/v1/nodes/{name}", {"spec": {"taints": None}})

    def run(self, program, *arguments, must_succeed=True):
        """Runs one of the tools. Returns its output, or if not `must_succeed`, whether it succeeded."""
        environment = {**os.environ, "KUBECONFIG": str(self.state_dir / "super-admin.conf"), "NO_PROXY": "*"}
        environment["HOME"] = str(self.state_dir)
        result = subprocess.run(
            [self.tools_dir / "bin" / program, *arguments],
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )
        if not must_succeed:
            return result.returncode == 0
        check(result.returncode == 0, f"{program} {arguments[0]} exited with {result.returncode}:\n{result.stderr}")
        return result.stdout

    def request(self, method, path, body=None):
        """Sends a request to the API server, and returns the status and the JSON body."""
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        connection = http.client.HTTPSConnection(
            self.address, API_PORT, timeout=REQUEST_TIMEOUT_SECONDS, context=self.tls
        )
        try:
            connection.request(method, path, body and json.dumps(body), {"Content-Type": content_type})
            response = connection.getresponse()
            return response.status, json.loads(response.read())
        finally:
            connection.close()

    def get(self, path):
        status, response = self.request("GET", path)
        check(status == 200, f"GET {path}: {status} {response}")
        return response

    def create(self, path, body):
        status, response = self.request("POST", path, body)
        check(status == 201, f"POST {path}: {status} {response}")
