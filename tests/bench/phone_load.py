"""A cluster of a certain size, and the phone lines that call it."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from processes import Process, background
from three_sites import Node, cluster, engine_arguments

CALL_MS = 180_000


@dataclass(frozen=True)
class Size:
    features: int
    sets: int
    calls: int
    tenants: int

    def licenses(self) -> str:
        """Each set has each feature. A quarter are backup sets, and the others are half in use."""
        units = 2 * self.calls // self.features // (self.sets * 3 // 4) + 1
        lines = [
            f'{{ feature = "asr.language{it}", units = {units} }}' for it in range(self.features)
        ]
        text = 'serial = 1\ncustomer = "Benchmark"\n'
        for number in range(self.sets):
            kind = '"backup"\ncovers = ["any"]' if number % 4 == 3 else '"production"'
            text += f"""
[[sets]]
name = "set-{number}"
kind = {kind}
starts = "2026-01-01"
contract_end = "2099-12-31"
maintenance_until = "2099-12-31"
features = [{", ".join(lines)}]
"""
        return text

    def policy(self) -> str:
        """Each tenant has a cap that its callers don't reach."""
        rules = f'clients = ["engine"]\ncap = {{ "*" = {4 * self.calls // self.tenants} }}\n'
        return "".join(f"[tenants.tenant-{it}]\n{rules}" for it in range(self.tenants))


@dataclass
class Callers:
    """What the lines saw in some seconds."""

    served: int = 0
    unserved: int = 0
    lost: int = 0
    longest_wait_ms: int = 0


@dataclass
class Load:
    size: Size
    nodes: list[Node]
    program: Path

    @contextlib.contextmanager
    def lines(self, count: int, call_ms: int = CALL_MS) -> Iterator[list[Process]]:
        """Spreads phone lines over the sites. They start within ten seconds."""
        numbers = [count // len(self.nodes), call_ms, self.size.features, self.size.tenants]
        with contextlib.ExitStack() as stack:
            yield [
                stack.enter_context(
                    background(
                        node.work / f"{node.site}-{call_ms}.lines",
                        *[self.program, *numbers, node.site, *engine_arguments(self.nodes)],
                        cwd=node.work,
                    )
                )
                for node in self.nodes
            ]


@contextlib.contextmanager
def loaded_cluster(program: Path, lines: Path, work: Path, size: Size) -> Iterator[Load]:
    work.mkdir()
    with cluster(program, work, size.licenses()) as nodes:
        (work / "policy.toml").write_text(size.policy())
        nodes[0].admin("policy", "apply", "policy.toml")
        yield Load(size, nodes, lines)


def callers(lines: list[Process], since_ns: int) -> Callers:
    seen, until_ns = Callers(), time.monotonic_ns()
    for row in (row for each in lines for row in each.log.read_text().splitlines()):
        if row[0].isdigit():
            at_ns, _running, served, unserved, lost, wait_ms = map(int, row.split())
            if since_ns <= at_ns <= until_ns:
                seen.served += served
                seen.unserved += unserved
                seen.lost += lost
                seen.longest_wait_ms = max(seen.longest_wait_ms, wait_ms)
    return seen
