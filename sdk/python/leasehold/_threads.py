"""The client whose functions block.

It waits only in `threading`, `select` and `time`. gevent patches these modules, so a waiting
greenlet lets the others run. The first checkout or check starts two threads:

* `leasehold` reads the native client's events, and wakes the callers whose answers have arrived.
* `leasehold-notices` runs watchers and log handlers, so these may block or check out.
"""

from __future__ import annotations

import select
import threading
import time
from collections import deque

from . import _native
from ._base import (
    TIMEOUT,
    Answer,
    BaseClient,
    BaseLicense,
    ClusterCheck,
    Features,
    SiteCheck,
    abandon,
    lines,
    milliseconds,
    poll_check,
    poll_sites,
    tenant_name,
)
from ._errors import Unavailable, unwrap
from ._operations import PAUSE_MAX, is_in_gevent_hub, pause_after, sleep, start_daemon, wait_for

ANSWER_GRACE = 5.0
"""The native client answers by the checkout's deadline. If it is this late, it is stuck."""
DISPATCH_INTERVAL = 0.1
"""How often a waiting caller reads the events itself, in case the client's thread can't run."""
DISPATCH_INTERVAL_WITHOUT_THREADS = 0.002
"""The same if the client could not start its threads."""
LOG_DROP_THRESHOLD = 1000
"""While this many notices wait for a slow handler, further log lines are dropped."""


class License(BaseLicense):
    """Units that the engine holds. A `with` block checks them in at its end."""

    def checkin_and_wait(self, timeout: float = TIMEOUT) -> None:
        """Returns the units, and waits until a node has confirmed that."""
        ended = threading.Lock()
        ended.acquire()
        with self._checking_in(timeout, ended.release) as checkin:
            if is_in_gevent_hub():
                wait_for(checkin)
                return
            # No event comes after a close, or while a signal handler holds up the client's thread.
            while not unwrap(checkin.poll()):
                ended.acquire(timeout=PAUSE_MAX)


class Waiter:
    """A caller that waits for the answer to its checkout."""

    def __init__(self) -> None:
        self.answer: Answer | None = None
        # This is released when the answer is there. It is several times faster than an `Event`.
        self.answered = threading.Lock()
        self.answered.acquire()


class Client(BaseClient):
    """Any thread or greenlet may use a client. A forked child may use it only if the parent has
    not done so before the fork."""

    def check(self) -> ClusterCheck:
        """Checks that the client reaches a cluster, and which features it may use, without taking
        a license. Raises `Unavailable` with the cause after `checkout_timeout`, or `Denied` if the
        cluster would deny every checkout."""
        self._start()
        pending, began = unwrap(self._native.start_check()), time.monotonic()
        while (check := poll_check(pending)) is None:
            sleep(pause_after(time.monotonic() - began))
        return check

    def check_sites(self) -> list[SiteCheck]:
        """Checks whether the client reaches each site, as it must when its own site fails. Raises
        `Unavailable` only if no node answers."""
        self._start()
        pending, began = unwrap(self._native.start_site_check()), time.monotonic()
        while (sites := poll_sites(pending)) is None:
            sleep(pause_after(time.monotonic() - began))
        return sites

    def checkout(
        self,
        features: Features,
        *,
        wait: float = 0,
        tenant: str | None = None,
        optional: bool = False,
    ) -> License:
        """Checks out all of the units, or none. If they are in use, this waits up to `wait`
        seconds (at most 60) for them. Raises `Denied` or `Unavailable`. An exception that ends the
        wait, such as `KeyboardInterrupt`, cancels the checkout.

        tenant: whose call it is, such as `acme`. `None`, or a name that the operator's policy does
            not declare, stands for the client's default tenant.
        optional: the engine has a fallback, such as the next tier. Operators then see a denial as a
            lack of units, and not as a caller who went without."""
        request = tenant_name(tenant), lines(features), milliseconds(wait), bool(optional)
        self._start()
        self._early_flush.before_checkout()
        waiter, ticket = Waiter(), 0
        try:
            with self._lock:
                ticket = unwrap(self._native.start_checkout(*request))
                self._waiters[ticket] = waiter
            answer = self._wait_for_answer(waiter, self._checkout_timeout + wait + ANSWER_GRACE)
            return License(unwrap(answer), self)
        except BaseException:
            self._native.cancel(ticket)
            with self._lock:
                self._waiters.pop(ticket, None)
            abandon(waiter.answer)
            raise

    def flush(self, timeout: float = TIMEOUT) -> None:
        """Reports all work now, and waits until nodes have confirmed that and all check-ins.
        After the timeout, it saves the work in `state_dir`, and raises `Unavailable`."""
        self._flush(timeout)

    def close(self, timeout: float = TIMEOUT) -> None:
        """Checks all licenses in, and waits as `flush` does. The client is closed even if this
        raises `Unavailable`. A client that is open when the program ends is closed then."""
        self._close(timeout)

    def __enter__(self) -> Client:  # noqa: PYI034 (Python 3.9 has no `Self`)
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _begin(self) -> None:
        # Events are dispatched under this lock, so no answer arrives before its waiter is known.
        # It is reentrant, because a signal handler may check out.
        self._lock = threading.RLock()
        self._waiters: dict[int, Waiter] = {}
        # `None` marks the end.
        self._notices: deque[_native.Event | None] = deque()
        self._is_started = False
        self._dispatch_interval = DISPATCH_INTERVAL

    def _wait_for_answer(self, waiter: Waiter, timeout: float) -> Answer:
        deadline = time.monotonic() + timeout
        while waiter.answer is None:
            if time.monotonic() > deadline:
                raise Unavailable(f"the client's I/O thread has not answered in {timeout:g} s")
            if not waiter.answered.acquire(timeout=self._dispatch_interval):
                # A greenlet that waits during a fork goes on in the child, too.
                unwrap(self._native.event_fd())
                self._dispatch()
        return waiter.answer

    def _start(self) -> None:
        # In a forked child, this raises `Forked` before it takes a lock of the parent's threads.
        descriptor = unwrap(self._native.event_fd())
        if not self._is_started:
            self._start_threads(descriptor)

    def _start_threads(self, descriptor: int) -> None:
        """This waits for the first checkout, because a server may fork and apply gevent's patches
        after it has imported the module that opens the client."""
        with self._lock:
            if self._is_started:
                return
            self._notice_count = threading.Semaphore(0)
            self._is_started = True
        try:
            start_daemon("leasehold", lambda: self._follow_events(descriptor))
            start_daemon("leasehold-notices", self._follow_notices)
        except RuntimeError:
            # Python 3.12 and later start no thread while the program exits.
            self._dispatch_interval = DISPATCH_INTERVAL_WITHOUT_THREADS

    def _follow_events(self, descriptor: int) -> None:
        events = select.poll()
        events.register(descriptor, select.POLLIN)
        while self._dispatch():
            events.poll()
        self._queue_notice(None)

    def _follow_notices(self) -> None:
        while self._notice_count.acquire() and (event := self._notices.popleft()):
            super()._on_notice(event)

    def _dispatch(self) -> bool:
        with self._lock:
            return super()._dispatch()

    def _on_answer(self, ticket: int, answer: Answer) -> None:
        if waiter := self._waiters.pop(ticket, None):
            waiter.answer = answer
            waiter.answered.release()
        else:
            abandon(answer)

    def _on_notice(self, event: _native.Event) -> None:
        if event.kind != "logged" or len(self._notices) < LOG_DROP_THRESHOLD:
            self._queue_notice(event)

    def _queue_notice(self, event: _native.Event | None) -> None:
        self._notices.append(event)
        self._notice_count.release()
