"""What the clients for threads and for asyncio have in common."""

from __future__ import annotations

import inspect
import logging
import multiprocessing.util
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Callable, NamedTuple, TypeVar, Union

from . import _native
from ._errors import Closed, Forked, Invalid, LeaseholdError

Features = Union[str, Iterable[str], Mapping[str, int]]
"""A feature or several, for one unit of each, or the units by feature."""
File = Union[str, "os.PathLike[str]", None]
SomeLicense = TypeVar("SomeLicense", bound="BaseLicense")

TIMEOUT = 5.0
"""How long a function waits for the nodes by default."""
LEVELS = {1: logging.ERROR, 2: logging.WARNING, 3: logging.INFO}

log = logging.getLogger("leasehold")


class Counts(NamedTuple):
    """How many checkouts a client has in each state."""

    asking: int
    valid: int
    lapsed: int
    ending: int


class BaseLicense:
    """The client renews a license until you check it in, even if you keep no reference to it."""

    is_valid: Callable[[], bool]
    """Whether the engine may start work with the license. If it has lapsed, the engine may finish
    the running phone call, and the client tries to get a new one."""

    def __init__(self, native: _native.License, held: dict[int, BaseLicense]) -> None:
        self._native, self._held = native, held
        self._watcher: Callable[[bool], object] | None = None
        # A method in Python would take longer than the check itself.
        self.is_valid = native.is_valid
        held[native.number()] = self

    def time_left(self) -> float:
        """For how long the license stays valid without a renewal. 0: it is not valid."""
        return self._native.left_ms() / 1000

    def report(
        self, feature: str, *, recognitions: int = 0, syntheses: int = 0, cpa_results: int = 0
    ) -> None:
        """Counts work for the vendor's bill. This does not wait for a node."""
        counts = (whole("count", it) for it in (recognitions, syntheses, cpa_results))
        self._native.report(feature, *counts)

    def watch(self, on_change: Callable[[bool], object]) -> None:
        """Calls `on_change(False)` when the license lapses, and `on_change(True)` when it is valid
        again. A `Client` calls it on its own thread, and an `AsyncClient` in its event loop."""
        if inspect.iscoroutinefunction(on_change):
            raise Invalid("a watcher must be a plain function: let it start a task")
        self._watcher = on_change
        self._native.watch()

    def checkin(self) -> None:
        """Returns the units in the background. A second call does nothing."""
        self._native.checkin()
        self._held.pop(self._native.number(), None)

    def _checkin_and_wait(self, timeout: float) -> None:
        timeout_ms = milliseconds(timeout)
        self._held.pop(self._native.number(), None)
        self._native.checkin_and_wait(timeout_ms)

    def __enter__(self: SomeLicense) -> SomeLicense:  # noqa: PYI019 (Python 3.9 has no `Self`)
        return self

    def __exit__(self, *_: object) -> None:
        self.checkin()


class BaseClient:
    def __init__(
        self,
        nodes: str | Iterable[str] | Mapping[str, str],
        *,
        site: str = "",
        ca: File = None,
        certificate: File = None,
        key: File = None,
        server_name: str | None = None,
        learns_nodes: bool = True,
        build_date: str | None = None,
        connect_timeout: float = 1.0,
        request_timeout: float = 2.0,
        checkout_timeout: float = 5.0,
    ) -> None:
        """Opens a client. It connects with its first checkout.

        nodes: `host:port` of 1 to 64 nodes, or the site of each by its address. Name at least one
            node of each site.
        site: the engine's own site, whose nodes the client prefers.
        ca, certificate, key: PEM files, which the client reads again for each new connection.
            Without `ca`, connections are not encrypted.
        server_name: the name in the nodes' certificates, if it is not the host of their addresses.
        learns_nodes: whether the client also uses the other nodes that these nodes name.
        build_date: `YYYY-MM-DD`. Licenses whose maintenance ended before it are not granted.
        connect_timeout, request_timeout, checkout_timeout: the time to connect, for one request, and
            for all attempts of a checkout.
        """
        addresses = [nodes] if isinstance(nodes, str) else nodes
        sites = nodes if isinstance(nodes, Mapping) else {}
        self._native = _native.Client(
            [(address, sites.get(address, "")) for address in addresses],
            site,
            learns_nodes,
            (ca, certificate, key),
            server_name,
            [milliseconds(it) for it in (connect_timeout, request_timeout, checkout_timeout)],
            build_date,
        )
        self._held: dict[int, BaseLicense] = {}
        # This runs at the exit of the program, and also of a worker of `multiprocessing`, which
        # skips `atexit`. A forked child does not run it.
        self._at_exit = multiprocessing.util.Finalize(None, self._close_at_exit, exitpriority=0)
        self._begin()

    def counts(self) -> Counts:
        """How many checkouts the client has in each state."""
        return Counts(*self._native.counts())

    def _begin(self) -> None:
        """Arranges that `_dispatch` is called when events wait."""

    def _on_answer(self, ticket: int, answer: _native.License | LeaseholdError) -> None:
        """Takes the answer of a started checkout."""

    def _dispatch(self) -> bool:
        """Handles the events that wait. Returns whether more may follow."""
        try:
            while event := self._native.next_event():
                self._handle(*event)
        except (Closed, Forked):
            return False
        return True

    def _handle(self, kind: str, number: int, value: Any) -> None:
        if kind == "logged":
            log.log(LEVELS[number], "%s", value)
        elif kind != "changed":
            self._on_answer(number, value)
        elif (license := self._held.get(number)) and license._watcher:
            try:
                license._watcher(value)
            except Exception:
                log.exception("the function that watches a license has failed")

    def _close(self, timeout: float) -> None:
        timeout_ms = milliseconds(timeout)
        self._at_exit.cancel()
        # A child has nothing to close.
        with suppress(Forked):
            self._native.close(timeout_ms)
        self._held.clear()

    def _close_at_exit(self) -> None:
        try:
            self._close(TIMEOUT)
        except LeaseholdError as error:
            log.error("%s", error)


def lines(features: Features) -> list[tuple[str, int]]:
    if isinstance(features, Mapping):
        return [(feature, whole("units", units)) for feature, units in features.items()]
    return [(feature, 1) for feature in ([features] if isinstance(features, str) else features)]


def milliseconds(seconds: float) -> int:
    if not 0 <= seconds < 2**32 / 1000:
        raise Invalid(f"{seconds} s is out of range: expected 0 s to 49 days")
    return round(seconds * 1000)


def whole(name: str, number: int) -> int:
    if not isinstance(number, int) or not 0 <= number < 2**63:
        raise Invalid(f"{name} {number!r} is not valid: expected a whole number, 0 or more")
    return number
