"""Waiting for work that runs in the background. The native module never waits: see `src/lib.rs`."""

from __future__ import annotations

import sys
import threading
import time
from typing import Callable

from ._errors import unwrap
from ._native import Operation

PAUSE_MIN = 0.00005
"""A node on loopback answers after a few of these pauses."""
PAUSE_MAX = 0.02
"""A long wait costs next to no processor time with this pause."""
PAUSE_SHARE = 0.2
"""A pause is this share of the time waited so far, so it adds at most that share to the latency."""


def wait_for(operation: Operation, timeout: float = float("inf")) -> bool:
    """Polls with backoff, as `subprocess.Popen.wait` does. That needs no thread or descriptor, so
    it also works in signal handlers and at the exit. Returns False after `timeout`."""
    began = time.monotonic()
    while not unwrap(operation.poll()):
        waited = time.monotonic() - began
        if waited >= timeout:
            return False
        sleep(pause_after(waited))
    return True


def pause_after(waited: float) -> float:
    return min(max(waited * PAUSE_SHARE, PAUSE_MIN), PAUSE_MAX)


def is_in_gevent_hub() -> bool:
    """Signal handlers often run there, where gevent's patched functions can't wait."""
    hub = sys.modules.get("gevent.hub")
    return bool(hub and isinstance(hub.getcurrent(), hub.Hub))


def sleep(seconds: float) -> None:
    if is_in_gevent_hub() and (monkey := sys.modules.get("gevent.monkey")):
        monkey.get_original("time", "sleep")(seconds)
    else:
        time.sleep(seconds)


def start_daemon(name: str, work: Callable[[], None]) -> None:
    threading.Thread(target=work, name=name, daemon=True).start()
