"""How long new callers wait when their site goes dark.

Three nodes stand for three sites, with TLS and default timings. Each site has an engine. SIGSTOP
then freezes one node, so that it answers nothing and resets no connection. A second engine of
that site starts in the dark.
"""

from __future__ import annotations

import contextlib
import json
import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from processes import FEATURE, TIMEOUT_S, Broken, Process, background, free_ports, get, metric, run

PORTS = ("engines", "admin", "peers", "http")
# Two seconds of calls: each engine is connected, and each node holds units.
WARM_UP_CHECKOUTS = 40
LICENSES = f"""
serial = 1
customer = "Benchmark"

[[sets]]
name = "production"
kind = "production"
starts = "2026-01-01"
contract_end = "2099-12-31"
maintenance_until = "2099-12-31"
features = [{{ feature = "{FEATURE}", units = 2000 }}]
"""


@dataclass
class Node:
    site: str
    addresses: dict[str, str]
    process: Process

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

    def wait_for_calls(self) -> None:
        self.process.wait_until(
            f"{WARM_UP_CHECKOUTS} checkouts of the engine of {self.site}",
            lambda: self.metric("leasehold_checkouts_granted_total") >= WARM_UP_CHECKOUTS,
        )


@dataclass
class Waits:
    """Of the callers at the dark site."""

    waits_ms: list[float]
    without_license: int


def measure(
    program: Path, engine: Path, work: Path, seconds: float, of_leader: bool
) -> dict[str, Waits]:
    """Freezes the leader or a follower of a new cluster for `seconds`."""
    work.mkdir()
    with contextlib.ExitStack() as stack:
        nodes = stack.enter_context(cluster(program, work))
        arguments = ["certs/ca.pem", "certs/engine.pem", "certs/engine-key.pem"]
        arguments += [word for node in nodes for word in (node.addresses["engines"], node.site)]

        def start_engine(name: str, site: str) -> Process:
            log = work / f"{name}.calls"
            return stack.enter_context(background(log, engine, site, *arguments, cwd=work))

        engines = {node.site: start_engine(node.site, node.site) for node in nodes}
        for node in nodes:
            node.wait_for_calls()
        victims = [node for node in nodes if node.is_leader() == of_leader]
        if len(victims) != (1 if of_leader else 2):
            raise Broken("the cluster has no single leader before its site goes dark")
        victims[0].process.child.send_signal(signal.SIGSTOP)
        dark_since_ns = time.monotonic_ns()
        site = victims[0].site
        dark = {"running": engines[site], "starting": start_engine("starting", site)}
        time.sleep(seconds)
        return {state: finish(each, dark_since_ns) for state, each in dark.items()}


def finish(engine: Process, dark_since_ns: int) -> Waits:
    """Ends an engine, and reads the waits that ended in the dark."""
    engine.child.communicate(timeout=TIMEOUT_S)
    if engine.child.returncode != 0:
        status = engine.child.returncode
        raise Broken(f"the engine ended with status {status}:\n{engine.log.read_text()}")
    waits = Waits([], 0)
    for line in engine.log.read_text().splitlines():
        arrived_ns, wait_ns, result = line.split()
        if int(arrived_ns) + int(wait_ns) >= dark_since_ns:
            waits.waits_ms.append(int(wait_ns) / 1e6)
            waits.without_license += result != "OK"
    if not waits.waits_ms:
        raise Broken("no caller arrived while the site was dark: choose more --dark-seconds")
    return waits


@contextlib.contextmanager
def cluster(program: Path, work: Path) -> Iterator[list[Node]]:
    """Three nodes that are ready to grant."""
    vendor = program.with_name("license-node")
    run(program, "certs", "dev", "--out=certs", "--node=node-1,node-2,node-3", cwd=work)
    run(vendor, "keygen", "--out=keys", cwd=work)

    def admin(node: Node, *command: str) -> str:
        files = ["--ca=certs/ca.pem", "--cert=certs/admin.pem", "--key=certs/admin-key.pem"]
        return run(program, *command, "--admin", node.addresses["admin"], *files, cwd=work)

    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(start_node(program, work, number)) for number in (1, 2, 3)]
        first, *others = nodes
        founded = admin(first, "cluster", "init", "--trust=keys/vendor.public.pem", "--output=json")
        for node in others:
            admin(node, "cluster", "join", "--via", first.addresses["peers"])
        (work / "licenses.toml").write_text(LICENSES)
        files = ["--key=keys/vendor.private.pem", "--in=licenses.toml", "--out=entitlement"]
        run(vendor, "sign", "--cluster", json.loads(founded)["cluster"], *files, cwd=work)
        admin(first, "entitlement", "install", "entitlement")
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
        node = Node(site, addresses, process)
        node.wait_for_status_ok("/livez")
        yield node
