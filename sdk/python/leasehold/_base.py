"""What the clients for threads and for asyncio have in common."""

from __future__ import annotations

import inspect
import logging
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Callable, NamedTuple, TypeVar, Union

from . import _exit, _native
from ._errors import Closed, Forked, Invalid, LeaseholdError, unwrap
from ._operations import wait_for

Features = Union[str, Iterable[str], Mapping[str, int]]
"""A feature or several, for one unit of each, or the units by feature."""
File = Union[str, "os.PathLike[str]", bytes, None]
"""The path of a PEM file, or its contents as bytes."""
Folder = Union[str, "os.PathLike[str]"]
Answer = Union[_native.License, _native.Failure]
SomeLicense = TypeVar("SomeLicense", bound="BaseLicense")
SomeClient = TypeVar("SomeClient", bound="BaseClient")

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


class ClusterCheck(NamedTuple):
    """The result of a client's `check`."""

    address: str
    """`host:port` of the node that answered."""
    cluster_id: str
    site: str
    """The node's site."""
    is_vendor_verified: bool
    """False only if the client has no vendor keys."""
    features: tuple[str, ...]
    """What this engine may use there. All units may be in use."""
    is_provisional: bool
    """The node has no recent contact with a leader, so a later check may list other features."""


class SiteCheck(NamedTuple):
    """What a client's `check_sites` has found for one site."""

    site: str
    reach: str
    """`ANSWERS`, `NO_ANSWER`, or `NOT_CHECKED` if its address has led to another site."""
    detail: str
    """For people: the address that has answered, or else what is wrong."""


class State(NamedTuple):
    """The node in use, and totals since the client was opened."""

    node: str
    """`host:port`. Empty while no node that grants licenses answers."""
    site: str
    """That node's site. Empty if it is not known."""
    grants: int
    denials: int
    """Checkouts that have ended without a license, also for lack of an answer."""
    lapses: int
    """How often a license has lapsed, or was evicted."""


class BaseLicense:
    """The client renews a license until you check it in, even if you keep no reference to it."""

    def __init__(self, native: _native.License, client: BaseClient) -> None:
        self._native, self._client = native, client
        self._watcher: Callable[[bool], object] | None = None
        client._held[native.number()] = self

    def is_valid(self) -> bool:
        """Whether the engine may start work with the license. If it has lapsed, the engine may
        finish the running phone call, and the client tries to get a new one."""
        return self._native.is_valid()

    def time_left(self) -> float:
        """For how long the license stays valid without a renewal. 0: it is not valid."""
        return self._native.left_ms() / 1000

    def eviction(self) -> str | None:
        """`EVICTED` or `TOO_OLD` if the license was taken back. It then stays lapsed: end the call,
        report its work, and check the license in."""
        return self._native.eviction()

    def report(
        self, feature: str, *, recognitions: int = 0, syntheses: int = 0, cpa_results: int = 0
    ) -> None:
        """Counts work for the vendor's bill. This does not wait for a node."""
        counts = (whole("count", it) for it in (recognitions, syntheses, cpa_results))
        unwrap(self._native.report(feature, *counts))

    def watch(self, on_change: Callable[[bool], object]) -> None:
        """Calls `on_change(False)` when the license lapses, and `on_change(True)` when it is valid
        again. A `Client` calls it on its own thread, and an `AsyncClient` in its event loop."""
        if inspect.iscoroutinefunction(on_change):
            raise Invalid("a watcher must be a plain function: let it start a task")
        self._watcher = on_change
        unwrap(self._native.watch())

    def checkin(self) -> None:
        """Returns the units in the background. A second call does nothing.

        While uvicorn shuts down, this waits up to 1 s until a node has the work, because that
        process ends without running exit handlers."""
        self._native.checkin()
        if self._client._held.pop(self._native.number(), None):
            self._client._early_flush.after_checkin()

    @contextmanager
    def _checking_in(
        self, timeout: float, wake: Callable[[], object]
    ) -> Iterator[_native.Operation]:
        """Starts a check-in. The thread or loop that reads the events calls `wake` at its end."""
        timeout_ms, number = milliseconds(timeout), self._native.number()
        self._client._held.pop(number, None)
        self._client._checkin_wakers[number] = wake
        try:
            yield unwrap(self._native.start_checkin(timeout_ms))
        finally:
            self._client._checkin_wakers.pop(number, None)
        self._client._early_flush.after_checkin()

    def __enter__(self: SomeLicense) -> SomeLicense:  # noqa: PYI019 (Python 3.9 has no `Self`)
        return self

    def __exit__(self, *_: object) -> None:
        self.checkin()


class BaseClient:
    def __init__(
        self,
        nodes: str | Iterable[str] | Mapping[str, str] = (),
        *,
        site: str = "",
        folder: Folder | None = None,
        state_dir: Folder | None = None,
        ca: File = None,
        certificate: File = None,
        key: File = None,
        server_name: str | None = None,
        vendor_keys: Iterable[bytes] | None = None,
        learns_nodes: bool = True,
        build_date: str | None = None,
        engine_version: str | None = None,
        connect_timeout: float = 1.0,
        request_timeout: float = 2.0,
        checkout_timeout: float = 5.0,
    ) -> None:
        """Opens a client. It connects with its first checkout.

        nodes: `host:port` of 1 to 64 nodes, or the site of each by its address. Name at least one
            node of each site.
        site: the engine's own site, whose nodes the client prefers.
        folder: the one that the operators hand over. It has the nodes and the next three files.
        state_dir: a folder for the work that no node confirms in a flush or close. The next client
            with that folder sends it. Engines with the same certificate name may share one.
        ca, certificate, key: paths of PEM files, which the client reads again for each new
            connection, or their contents as `bytes`. Without `ca`, connections are not encrypted.
        server_name: the name in the nodes' certificates, if it is not the host of their addresses.
        vendor_keys: the contents of 1 to 16 public key files. The client then uses only nodes that
            prove that this vendor licenses their cluster. This needs `ca`. Write the keys into the
            engine's code, because a customer can replace a file.
        learns_nodes: whether the client also uses the other nodes that these nodes name.
        build_date: `YYYY-MM-DD`. Licenses whose maintenance ended before it are not granted.
        engine_version: a version such as `14.1.100`, which the cluster reports to the vendor.
        connect_timeout, request_timeout, checkout_timeout: the time to connect, for one request,
            and for all attempts of a checkout.
        """
        addresses = [nodes] if isinstance(nodes, str) else nodes
        sites = nodes if isinstance(nodes, Mapping) else {}
        opened = _native.Client.open(
            [(address, sites.get(address, "")) for address in addresses],
            (site, optional_path(folder), optional_path(state_dir)),
            learns_nodes,
            (path_or_pem(ca), path_or_pem(certificate), path_or_pem(key)),
            server_name,
            tuple(milliseconds(it) for it in (connect_timeout, request_timeout, checkout_timeout)),
            (build_date, engine_version, None if vendor_keys is None else key_list(vendor_keys)),
        )
        self._native = unwrap(opened)
        self._checkout_timeout = checkout_timeout
        self._held: dict[int, BaseLicense] = {}
        self._checkin_wakers: dict[int, Callable[[], object]] = {}
        self._early_flush = _exit.EarlyFlush(self._native)
        self._begin()
        _exit.handlers.add(self._close_at_exit)

    @classmethod
    def open(  # noqa: PYI019 (Python 3.9 has no `Self`)
        cls: type[SomeClient], folder: Folder, site: str, **settings: Any
    ) -> SomeClient:
        """Opens a client with the folder that the operators hand over, for an engine at `site`.
        The other settings are those of the constructor."""
        return cls(folder=folder, site=site, **settings)

    def state(self) -> State:
        """The node in use, and the totals of grants, denials and lapses. This asks no node."""
        state = unwrap(self._native.state())
        return State(state.node, state.site, state.grants, state.denials, state.lapses)

    def counts(self) -> Counts:
        """How many checkouts the client has in each state."""
        counts = unwrap(self._native.counts())
        return Counts(counts.asking, counts.active, counts.lapsed, counts.ending)

    def _begin(self) -> None:
        """Sets up the state of a subclass."""

    def _on_answer(self, ticket: int, answer: Answer) -> None:
        """Takes the answer of a started checkout."""

    def _on_notice(self, event: _native.Event) -> None:
        """Takes a log line or a change of a license, and runs the engine's code for it."""
        if event.kind == "logged":
            log.log(LEVELS[event.number], "%s", event.value)
        elif (license := self._held.get(event.number)) and license._watcher:
            try:
                license._watcher(event.value)
            except Exception:
                log.exception("the function that watches a license has failed")

    def _dispatch(self) -> bool:
        """Handles the events that wait. Returns whether more may follow."""
        try:
            while event := unwrap(self._native.next_event()):
                if event.kind == "answered":
                    self._on_answer(event.number, event.value)
                elif event.kind != "checkin_ended":
                    self._on_notice(event)
                elif wake := self._checkin_wakers.pop(event.number, None):
                    wake()
        except (Closed, Forked):
            return False
        return True

    def _flush(self, timeout: float) -> None:
        wait_for(unwrap(self._native.start_flush(milliseconds(timeout))))

    def _close(self, timeout: float) -> None:
        closing = self._native.start_close(milliseconds(timeout))
        self._held.clear()
        self._early_flush.stop()
        # If KeyboardInterrupt or the like ends this wait, the exit handler stays, and waits again.
        try:
            wait_for(closing)
        except LeaseholdError as error:
            _exit.handlers.discard(self._close_at_exit)
            # A forked child has nothing to close.
            if not isinstance(error, Forked):
                raise
        _exit.handlers.discard(self._close_at_exit)

    def _close_at_exit(self) -> None:
        try:
            self._close(TIMEOUT)
        except LeaseholdError as error:
            log.error("%s", error)


def abandon(answer: Answer | None) -> None:
    """Returns the units of a checkout whose caller has stopped waiting."""
    if isinstance(answer, _native.License):
        answer.checkin()


def poll_check(pending: _native.PendingCheck) -> ClusterCheck | None:
    check = unwrap(pending.poll())
    if check is None:
        return None
    features = tuple(check.features.split())
    return ClusterCheck(
        check.address,
        check.cluster_id,
        check.site,
        check.is_vendor_verified,
        features,
        check.is_provisional,
    )


def poll_sites(pending: _native.PendingSites) -> list[SiteCheck] | None:
    sites = unwrap(pending.poll())
    if sites is None:
        return None
    checks: list[SiteCheck] = []
    while check := sites.get(len(checks)):
        checks.append(SiteCheck(check.site, check.reach, check.detail))
    return checks


def optional_path(folder: Folder | None) -> str | None:
    return None if folder is None else os.fsdecode(folder)


def key_list(vendor_keys: Iterable[bytes]) -> list[bytes]:
    if isinstance(vendor_keys, Iterable):
        keys = list(vendor_keys)
        if all(isinstance(key, (bytes, bytearray, memoryview)) for key in keys):
            return [bytes(key) for key in keys]
    raise Invalid("vendor_keys is not valid: expected a list with each key's contents as bytes")


def path_or_pem(file: File) -> str | bytes | None:
    return file if file is None or isinstance(file, bytes) else os.fsdecode(file)


def lines(features: Features) -> list[tuple[str, int]]:
    if isinstance(features, Mapping):
        return [(feature, whole("units", units)) for feature, units in features.items()]
    return [(feature, 1) for feature in ([features] if isinstance(features, str) else features)]


def tenant_name(tenant: str | None) -> str:
    if tenant is not None and not isinstance(tenant, str):
        raise Invalid("tenant is not valid: expected a string or None")
    return tenant or ""


def milliseconds(seconds: float) -> int:
    if not 0 <= seconds < 2**32 / 1000:
        raise Invalid(f"{seconds} s is out of range: expected 0 s to 49 days")
    return round(seconds * 1000)


def whole(name: str, number: int) -> int:
    if not isinstance(number, int) or not 0 <= number < 2**63:
        raise Invalid(f"{name} {number!r} is not valid: expected a whole number, 0 or more")
    return number
