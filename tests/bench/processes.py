"""Starts, watches and ends the programs of the benchmark."""

from __future__ import annotations

import contextlib
import http.client
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

FEATURE = "asr.tier1"
# More than any round has in use, so that no contender denies a checkout.
UNITS = 1_000_000
# Enough for a development build on a busy machine.
TIMEOUT_S = 60.0


class Broken(Exception):
    """The run has no figures that can be trusted."""


def run(*command: object, timeout_s: float = TIMEOUT_S, **options: Any) -> str:
    """Runs a command to its end, and returns what it has printed."""
    words = [str(word) for word in command]
    done = subprocess.run(
        words, check=False, capture_output=True, text=True, timeout=timeout_s, **options
    )
    if done.returncode != 0:
        raise Broken(f"{words[0]} ended with status {done.returncode}:\n{done.stderr}")
    return str(done.stdout).strip()


@dataclass
class Process:
    """A program in the background, and the file with all that it prints."""

    child: subprocess.Popen[bytes]
    log: Path

    def wait_until(self, expected: str, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            if self.child.poll() is not None or time.monotonic() > deadline:
                raise Broken(f"expected {expected}. {self.log.name}:\n{self.log.read_text()}")
            time.sleep(0.05)

    def wait_for_line(self, text: str) -> str:
        self.wait_until(f"a line with {text}", lambda: text in self.log.read_text())
        return next(line for line in self.log.read_text().splitlines() if text in line)


@contextlib.contextmanager
def background(
    log: Path, *command: object, stop: signal.Signals = signal.SIGKILL, **options: Any
) -> Iterator[Process]:
    """Runs a command until the context ends. SIGKILL also ends a process that is frozen."""
    words = [str(word) for word in command]
    with log.open("wb") as file:
        child = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=file, stderr=file, **options)
    with child:
        try:
            yield Process(child, log)
        finally:
            child.send_signal(stop)


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [each.getsockname()[1] for each in sockets]


def get(address: str, path: str) -> tuple[int, str]:
    """The status and body of a node's page. Unlike urllib, http.client uses no web proxy."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def metric(address: str, name: str) -> float:
    """The value of a node's metric without labels, or 0 until the node has published it."""
    lines = get(address, "/metrics")[1].splitlines()
    return sum(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))
