"""Three nodes on this machine, set up as in the README of Leasehold."""

from __future__ import annotations

import csv
import json
import os
import socket
import subprocess
import time
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

NODES = [1, 2, 3]
LISTENERS = ["engines", "admin", "peers", "http"]
# A checkout lasts 8 s and not 30 s, so that each call needs several renewals.
TIMINGS = "--checkout-ttl-ms 8000 --lease-ms 3200 --heartbeat-ms 300 --margin-ms 100 --election-max-ms 600"
LICENSES = """
serial = 1
customer = "Example Bank"

[[sets]]
name = "production"
kind = "production"
starts = "2026-01-01"
contract_end = "2099-12-31"
maintenance_until = "2099-12-31"
features = [{ feature = "asr.tier1", units = 30 }, { feature = "tts.emma", units = 30 }]
"""


class Nodes:
    """`cleanup` ends the processes."""

    def __init__(self, home: Path, cleanup: ExitStack) -> None:
        self.home = home
        free = iter(free_addresses(len(NODES) * len(LISTENERS)))
        self.addresses = {node: {it: next(free) for it in LISTENERS} for node in NODES}
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._run("leasehold certs dev --out certs --node node-1 --node node-2 --node node-3")
        for node in NODES:
            self._start(node, cleanup)
        self._run("license-node keygen --out keys")
        founded = self._ask(1, f"cluster init --trust keys/vendor.public.pem {TIMINGS}")
        for node in NODES[1:]:
            self._ask(node, f"cluster join --via {self.addresses[1]['peers']}")
        (home / "licenses.toml").write_text(LICENSES)
        sign = "license-node sign --key keys/vendor.private.pem --in licenses.toml --out signed"
        self._run(f"{sign} --cluster {founded.split()[1]}")
        self._ask(1, "entitlement install signed")
        self._certify()
        for node in NODES:
            self._wait_until_ready(node)

    def kill(self, node: int) -> None:
        self._processes[node].kill()

    def calls_at(self, node: int) -> int:
        holders = json.loads(self._ask(1, "who asr.tier1 --output json"))["holders"]
        return sum(int(holder["units"]) for holder in holders if holder["node"] == node)

    def billed(self) -> dict[str, int]:
        """What the cluster has counted, by kind of work."""
        billed: dict[str, int] = {}
        for row in csv.DictReader(self._ask(1, "usage totals --csv").splitlines()):
            billed[row["counter"]] = billed.get(row["counter"], 0) + int(row["folded"])
        return billed

    def _start(self, node: int, cleanup: ExitStack) -> None:
        files = f"certificate = 'certs/node-{node}.pem', key = 'certs/node-{node}-key.pem'"
        lines = [f"node = {{ id = {node}, site = 'site-{node}', data_dir = 'data-{node}' }}"]
        for name, address in self.addresses[node].items():
            tls = f"tls = {{ ca = 'certs/ca.pem', {files} }}"
            security = "plain_text = 'on loopback only'" if name == "http" else tls
            lines.append(f"{name} = {{ listen = '{address}', {security} }}")
        (self.home / f"node-{node}.toml").write_text("\n".join(lines))
        with (self.home / f"node-{node}.log").open("w") as log:
            command = ["leasehold", "serve", "--config", f"node-{node}.toml"]
            self._processes[node] = subprocess.Popen(command, cwd=self.home, stderr=log)
        cleanup.callback(self._processes[node].wait)
        cleanup.callback(self._processes[node].kill)

    def _certify(self) -> None:
        cluster = json.loads(self._ask(1, "cluster certificate --output json"))
        certify = "license-node certify --key keys/vendor.private.pem --out cluster.cert"
        self._run(f"{certify} --cluster {cluster['cluster_id']} --proof-key {cluster['proof_key']}")
        self._ask(1, "cluster certificate --install cluster.cert")

    def _wait_until_ready(self, node: int) -> None:
        for _ in range(200):
            with closing(HTTPConnection(self.addresses[node]["http"], timeout=5)) as http:
                http.request("GET", "/readyz")
                if http.getresponse().status == 200:
                    return
            time.sleep(0.1)
        raise SystemExit(f"node {node} does not get ready")

    def _ask(self, node: int, command: str) -> str:
        files = "--ca certs/ca.pem --cert certs/admin.pem --key certs/admin-key.pem"
        return self._run(f"leasehold {command} --admin {self.addresses[node]['admin']} {files}")

    def _run(self, command: str) -> str:
        # Without the settings that you may have for a cluster of your own.
        env = {name: it for name, it in os.environ.items() if not name.startswith("LEASEHOLD_")}
        until = time.monotonic() + 20
        while True:
            done = subprocess.run(
                command.split(), cwd=self.home, env=env, capture_output=True, text=True, check=False
            )
            if done.returncode == 0:
                return done.stdout
            # Exit code 3: the node does not answer yet.
            if done.returncode != 3 or time.monotonic() > until:
                raise SystemExit(f"`{command}` has failed: {done.stderr}")
            time.sleep(0.2)


def free_addresses(count: int) -> list[str]:
    with ExitStack() as held:
        sockets = [held.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{it.getsockname()[1]}" for it in sockets]
