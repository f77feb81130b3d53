"""How long new callers wait when their site goes dark.

Three nodes stand for three sites, with TLS and default timings. Each site has an engine. SIGSTOP
then freezes one node, so that it answers nothing and resets no connection. A second engine of
that site starts in the dark.
"""

from __future__ import annotations

import contextlib
import signal
import time
from dataclasses import dataclass
from pathlib import Path

from processes import FEATURE, TIMEOUT_S, Broken, Process, background
from three_sites import Node, cluster, engine_arguments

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


def wait_for_calls(node: Node) -> None:
    node.process.wait_until(
        f"{WARM_UP_CHECKOUTS} checkouts of the engine of {node.site}",
        lambda: node.metric("leasehold_checkouts_granted_total") >= WARM_UP_CHECKOUTS,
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
        nodes = stack.enter_context(cluster(program, work, LICENSES))
        arguments = engine_arguments(nodes)

        def start_engine(name: str, site: str) -> Process:
            log = work / f"{name}.calls"
            return stack.enter_context(background(log, engine, site, *arguments, cwd=work))

        engines = {node.site: start_engine(node.site, node.site) for node in nodes}
        for node in nodes:
            wait_for_calls(node)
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
