"""Ends while daemon threads use the client in all ways, and go on after it is closed."""

import os
import threading
from contextlib import suppress
from typing import Callable

import leasehold

client = leasehold.Client(os.environ["LEASEHOLD_ENGINES"])


def repeat(work: Callable[[], object], has_run: threading.Event) -> None:
    while True:
        with suppress(leasehold.LeaseholdError):
            work()
        has_run.set()


license = client.checkout("asr.tier1")
license.report("asr.tier1", recognitions=1)
for work in (
    lambda: client.checkout("asr.tier1", wait=5).checkin(),
    lambda: client.checkout("asr.tier1", wait=5).checkin_and_wait(),
    lambda: client.checkout("unknown"),
    client.flush,
):
    has_run = threading.Event()
    threading.Thread(target=repeat, args=(work, has_run), daemon=True).start()
    has_run.wait()
print("valid:", license.is_valid())
