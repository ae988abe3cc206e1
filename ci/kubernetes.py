"""Runs the StatefulSet of the packages the way Kubernetes would: `kubernetes.py PROGRAM`.

Each pod has a network namespace, gets a new address at each start, and is started before its name resolves to
that address. Run this in network and mount namespaces of its own, as ci/quickstart does.
"""

import hashlib
import json
import re
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

ROOT = Path(__file__).resolve().parent.parent
sys.path.append(str(ROOT / "tests/python"))

from testkit import NETWORK_ERRORS, Process, require, until  # noqa: E402

PACKAGING = ROOT / "disruptor-cli/packaging"
NETWORK = "10.88.0"
CREDENTIAL = "only for this test"
STOP_SECONDS = 35
EVENTS = "/api/v1/disruptor/orders/events"
CONFIG = f"""
pipelines = [{{ name = "orders" }}]
[server]
tokens = [{{ name = "test", role = "admin", sha256 = "{hashlib.sha256(CREDENTIAL.encode()).hexdigest()}" }}]
tls_proxy = true
cluster.secrets = ["{CREDENTIAL}"]
"""


def run(*command: object) -> None:
    """Run a command that must succeed."""
    subprocess.run([str(word) for word in command], check=True)


class Kubernetes:
    """Starts and probes the pods of a StatefulSet."""

    def __init__(self, program: str, directory: Path, stack: ExitStack) -> None:
        """Read the manifests, and create the network."""
        manifests = yaml.safe_load_all((PACKAGING / "kubernetes.yaml").read_text())
        stateful_set = next(it for it in manifests if it["kind"] == "StatefulSet")
        self.spec: dict[str, Any] = stateful_set["spec"]
        self.container: dict[str, Any] = self.spec["template"]["spec"]["containers"][0]
        self.names = [f"{stateful_set['metadata']['name']}-{it}" for it in range(self.spec["replicas"])]
        entrypoint = re.findall(r"(?m)^ENTRYPOINT (.*)", (PACKAGING / "Containerfile").read_text())
        require(entrypoint == ['["disruptor"]'], f"the arguments don't fit the entry point {entrypoint}")
        self.program, self.directory, self.stack = program, directory, stack
        self.pods: dict[str, Process] = {}
        self.addresses: dict[str, str] = {}
        self.starts = 0
        self.hosts = directory / "hosts"
        self.hosts.touch()
        run("mount", "--bind", self.hosts, "/etc/hosts")
        run("mount", "-t", "tmpfs", "none", "/run")
        run("ip", "link", "add", "name", "hub", "up", "type", "bridge")
        run("ip", "address", "add", f"{NETWORK}.254/24", "dev", "hub")

    def arguments(self, name: str) -> list[str]:
        """Return a pod's arguments, with directories in place of its volumes."""
        arguments: list[str] = self.container["args"]
        for variable in self.container["env"]:
            require(variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name", "unknown variable")
            arguments = [it.replace(f"$({variable['name']})", name) for it in arguments]
        for mount in self.container["volumeMounts"]:
            volume = self.directory / name / mount["name"]
            volume.mkdir(parents=True, exist_ok=True)
            arguments = [it.replace(f"={mount['mountPath']}/", f"={volume}/") for it in arguments]
        (self.directory / name / "config/disruptor.toml").write_text(CONFIG)
        return arguments

    def start(self, name: str) -> None:
        """Start a pod at a new address, and publish its name only once the pod waits for that."""
        self.starts += 1
        namespace, address = f"pod{self.starts}", f"{NETWORK}.{self.starts}"
        run("ip", "netns", "add", namespace)
        run(
            "ip",
            "link",
            "add",
            namespace,
            "up",
            "master",
            "hub",
            "type",
            "veth",
            "peer",
            "eth0",
            "netns",
            namespace,
        )
        run("ip", "-n", namespace, "address", "add", f"{address}/24", "dev", "eth0")
        run("ip", "-n", namespace, "link", "set", "eth0", "up")
        run("ip", "-n", namespace, "link", "set", "lo", "up")
        pod = Process(["nsenter", f"--net=/run/netns/{namespace}", self.program, *self.arguments(name)])
        self.pods[name] = self.stack.enter_context(pod)
        pod.await_log("waiting .* for this server's name")
        self.addresses[name] = address
        service = self.spec["serviceName"]
        self.hosts.write_text("".join(f"{ip} {it}.{service}\n" for it, ip in self.addresses.items()))
        until(f"{name} has started", lambda: self.passes(name, "startupProbe"))

    def stop(self, name: str) -> None:
        """End a pod as a rolling update does."""
        self.pods[name].stop(signal.SIGTERM)
        require(self.pods[name].child.returncode == 0, self.pods[name].describe())

    def request(
        self, name: str, path: str, headers: dict[str, str], body: str | None = None
    ) -> tuple[int, str]:
        """Return the status and the text of a pod's response. The status is 0 without one."""
        port = self.container["ports"][0]["containerPort"]
        try:
            with closing(HTTPConnection(self.addresses[name], port, timeout=10)) as connection:
                connection.request("POST" if body else "GET", path, body, headers)
                response = connection.getresponse()
                return response.status, response.read().decode()
        except NETWORK_ERRORS:
            return 0, ""

    def passes(self, name: str, probe: str) -> bool:
        """Return whether a probe succeeds. The kubelet sends no token."""
        target = self.container[probe]["httpGet"]
        require(target["port"] == self.container["ports"][0]["name"], f"{probe} has another port")
        status, _ = self.request(name, target["path"], {})
        return HTTPStatus.OK <= status < HTTPStatus.BAD_REQUEST

    def await_ready(self, *names: str) -> None:
        """Wait until these pods are ready."""
        until(f"{names} are ready", lambda: all(self.passes(name, "readinessProbe") for name in names))

    def publish_everywhere(self, published: list[str]) -> None:
        """Publish an event through each pod, and check that each has all events."""
        token = {"Authorization": f"Bearer {CREDENTIAL}"}

        def publish(name: str, data: str) -> None:
            headers = {**token, "Idempotency-Key": data}
            responses: list[tuple[int, str]] = []

            def is_accepted() -> bool:
                responses.append(self.request(name, EVENTS, headers, json.dumps(data)))
                return responses[-1][0] == HTTPStatus.OK

            until(lambda: f"{name} takes an event: {responses[-1]}", is_accepted)

        def read(name: str) -> list[object]:
            _, text = self.request(name, EVENTS, token)
            return [json.loads(line).get("data") for line in text.splitlines()]

        for name in self.names:
            published.append(f"event-{len(published)}")
            publish(name, published[-1])
        until("all pods have all events", lambda: all(read(name) == [*published] for name in self.names))


def check_restricted(cluster: Kubernetes) -> None:
    """Check the Pod Security Standards of a restricted namespace, the memory and the time to stop."""
    pod = cluster.spec["template"]["spec"]
    context = {**pod["securityContext"], **cluster.container["securityContext"]}
    require(context["runAsNonRoot"] and context["allowPrivilegeEscalation"] is False, "it may become root")
    require(context["capabilities"] == {"drop": ["ALL"]}, "it keeps capabilities")
    require(context["seccompProfile"]["type"] == "RuntimeDefault", "it has no seccomp profile")
    require(all("secret" in it for it in pod["volumes"]), "a volume may be of a forbidden type")
    require("memory" in cluster.container["resources"]["limits"], "its budget would follow the machine")
    pause = cluster.container["lifecycle"]["preStop"]["sleep"]["seconds"]
    require(pod["terminationGracePeriodSeconds"] > pause + STOP_SECONDS, "it would be killed while it stops")


def check(cluster: Kubernetes) -> None:
    """Found the cluster, update it, and restart all of it."""
    check_restricted(cluster)
    first, *others = cluster.names
    published: list[str] = []
    cluster.start(first)
    require(cluster.passes(first, "livenessProbe"), "a server without a majority would be restarted")
    require(not cluster.passes(first, "readinessProbe"), "a server without a majority would get requests")
    require(cluster.spec["podManagementPolicy"] == "Parallel", "the second server would never start")
    for name in others:
        cluster.start(name)
    cluster.await_ready(*cluster.names)
    cluster.publish_everywhere(published)
    _, members = cluster.request(first, "/api/v1/cluster", {"Authorization": f"Bearer {CREDENTIAL}"})
    require(f"http://{first}.{cluster.spec['serviceName']}:" in members, f"no usable URL in {members}")

    for name in reversed(cluster.names):
        cluster.stop(name)
        cluster.start(name)
        cluster.await_ready(name)
        cluster.publish_everywhere(published)

    for pod in cluster.pods.values():
        pod.kill()
    for name in cluster.names:
        cluster.start(name)
    cluster.await_ready(*cluster.names)
    cluster.publish_everywhere(published)


if __name__ == "__main__":
    links = subprocess.run(["ip", "-o", "link", "show", "up"], check=True, capture_output=True).stdout
    require(not links, "run this in a network namespace of its own")
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as pods:
        check(Kubernetes(sys.argv[1], Path(scratch), pods))
    print("kubernetes: the StatefulSet starts, is updated, and restarts")
