"""Callers use the phone menu, and the node that has their licenses is killed meanwhile."""

from __future__ import annotations

import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import leasehold
import menu
from nodes import Nodes
from phone import Phone, tell
from speech import Recognizer

OWN_NODE = 2
KILLED_AFTER_S = 9
# For each caller: when the call begins, the voice, and what the caller says.
CALLS = [
    (0, "en-us", ["check my balance", "pay my bill", "speak to an agent", "no"]),
    (2, "en-us+m3", ["report a problem", "check my balance", "speak to an agent", "no"]),
    (4, "en-us+m1", ["pay my bill", "report a problem", "no"]),
    (KILLED_AFTER_S + 3, "en-us", ["check my balance", "no"]),
]


def open_client(nodes: Nodes) -> leasehold.Client:
    return leasehold.Client(
        {addresses["engines"]: f"site-{node}" for node, addresses in nodes.addresses.items()},
        site=f"site-{OWN_NODE}",
        ca=nodes.home / "certs/ca.pem",
        certificate=nodes.home / "certs/engine.pem",
        key=nodes.home / "certs/engine-key.pem",
        state_dir=nodes.home / "state",
        # This vendor's key is new in each run. A real engine has the key in its code.
        vendor_keys=[(nodes.home / "keys/vendor.public.pem").read_bytes()],
    )


def take_calls(nodes: Nodes, phones: list[Phone]) -> None:
    recognizers = [Recognizer(menu.ANSWERS) for _ in phones]

    def call(number: int) -> None:
        time.sleep(CALLS[number][0])
        phones[number].dial()
        menu.answer(phones[number], recognizers[number], licenses)

    with open_client(nodes) as licenses, ThreadPoolExecutor(len(phones)) as lines:
        features = ", ".join(licenses.check().features)
        tell(f"the engine has verified its vendor, and may use {features}")
        calls = lines.map(call, range(len(phones)))
        time.sleep(KILLED_AFTER_S)
        running = nodes.calls_at(OWN_NODE)
        nodes.kill(OWN_NODE)
        tell(f"*** node {OWN_NODE} is killed: calls with their license there: {running} ***")
        list(calls)


def work_on_the_bill(nodes: Nodes, done: tuple[int, int]) -> tuple[int, int]:
    """Nodes add their counts to the cluster's totals every 10 s."""
    until = time.monotonic() + 30
    while True:
        counted = nodes.billed()
        billed = counted.get("recognitions", 0), counted.get("syntheses", 0)
        if billed == done or time.monotonic() > until:
            return billed
        time.sleep(1)


def main(recordings: Path) -> int:
    with ExitStack() as cleanup:
        tell("starting three nodes")
        nodes = Nodes(Path(cleanup.enter_context(tempfile.TemporaryDirectory())), cleanup)
        phones = [Phone(f"caller {at}", *call[1:]) for at, call in enumerate(CALLS, 1)]
        take_calls(nodes, phones)
        done = sum(it.utterances for it in phones), sum(it.prompts for it in phones)
        billed = work_on_the_bill(nodes, done)
    recordings.mkdir(parents=True, exist_ok=True)
    for phone in phones:
        phone.save(recordings / f"{phone.name.replace(' ', '-')}.wav")
    failed = sum(bool(phone.failures) for phone in phones)
    is_good = not failed and billed == done
    print(f"""
  calls            {len(phones)}, of which {failed} had a failure
  longest silence  {max(phone.longest_silence for phone in phones):.1f} s
  recognitions     {done[0]} done, {billed[0]} billed
  syntheses        {done[1]} done, {billed[1]} billed
  recordings       {recordings}/caller-1.wav to caller-{len(phones)}.wav

Verdict: {"good. No caller has noticed that a node died." if is_good else "BAD."}""")
    return 0 if is_good else 1


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
