"""A cluster of three nodes, each at its own site, with TLS and default timings."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from processes import Process, background, free_ports, get, metric, run

PORTS = ("engines", "admin", "peers", "http")


@dataclass
class Node:
    site: str
    addresses: dict[str, str]
    process: Process
    program: Path
    work: Path

    def admin(self, *command: str) -> str:
        files = ["--ca=certs/ca.pem", "--cert=certs/admin.pem", "--key=certs/admin-key.pem"]
        address = self.addresses["admin"]
        return run(self.program, *command, "--admin", address, *files, cwd=self.work)

    def metric(self, name: str) -> float:
        return metric(self.addresses["http"], name)

    def is_leader(self) -> bool:
        return self.metric("leasehold_server_is_leader") == 1

    def wait_for_status_ok(self, path: str) -> None:
        def is_ok() -> bool:
            try:
                return get(self.addresses["http"], path)[0] == 200
            except ConnectionError:
                return False

        self.process.wait_until(f"status 200 at {path}", is_ok)


def engine_arguments(nodes: list[Node]) -> list[str]:
    """`CA CERTIFICATE KEY [ADDRESS SITE]...`, for an engine in the cluster's folder."""
    files = ["certs/ca.pem", "certs/engine.pem", "certs/engine-key.pem"]
    return files + [word for node in nodes for word in (node.addresses["engines"], node.site)]


@contextlib.contextmanager
def cluster(program: Path, work: Path, licenses: str) -> Iterator[list[Node]]:
    """Three nodes that are ready to grant."""
    vendor = program.with_name("license-node")
    run(program, "certs", "dev", "--out=certs", "--node=node-1,node-2,node-3", cwd=work)
    run(vendor, "keygen", "--out=keys", cwd=work)

    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(start_node(program, work, number)) for number in (1, 2, 3)]
        first, *others = nodes
        founded = first.admin("cluster", "init", "--trust=keys/vendor.public.pem", "--output=json")
        for node in others:
            node.admin("cluster", "join", "--via", first.addresses["peers"])
        (work / "licenses.toml").write_text(licenses)
        files = ["--key=keys/vendor.private.pem", "--in=licenses.toml", "--out=entitlement"]
        run(vendor, "sign", "--cluster", json.loads(founded)["cluster"], *files, cwd=work)
        first.admin("entitlement", "install", "entitlement")
        for node in nodes:
            node.wait_for_status_ok("/readyz")
        yield nodes


@contextlib.contextmanager
def start_node(program: Path, work: Path, number: int) -> Iterator[Node]:
    name, site = f"node-{number}", f"site-{number}"
    addresses = {kind: f"127.0.0.1:{port}" for kind, port in zip(PORTS, free_ports(len(PORTS)))}
    files = f'ca = "certs/ca.pem", certificate = "certs/{name}.pem", key = "certs/{name}-key.pem"'
    lines = [f'node = {{ id = {number}, site = "{site}", data_dir = "{name}" }}']
    for kind, address in addresses.items():
        security = 'plain_text = "on loopback only"' if kind == "http" else f"tls = {{ {files} }}"
        lines.append(f'{kind} = {{ listen = "{address}", {security} }}')
    config = work / f"{name}.toml"
    config.write_text("\n".join(lines))
    with background(work / f"{name}.log", program, "serve", "--config", config) as process:
        node = Node(site, addresses, process, program, work)
        node.wait_for_status_ok("/livez")
        yield node
