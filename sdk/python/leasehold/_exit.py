"""Gets the last work onto the bill when the process ends in an orderly way.

Scripts, gunicorn's workers and most workers of `multiprocessing` run exit handlers, and these close
the clients. At the default action of SIGTERM or SIGHUP, a handler in the native module closes them.

uvicorn removes that handler: it finishes its requests, restores the default action, and raises the
signal again. There, `EarlyFlush` reports the work in advance.
"""

from __future__ import annotations

import multiprocessing.util
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from typing import Any, Callable

from . import _native
from ._errors import LeaseholdError, unwrap
from ._operations import start_daemon, wait_for

FLUSH_WAIT = 1.0
"""How long a check-in waits for an early flush. That is enough for a round trip to another site."""
FLUSH_TIMEOUT_MS = 30_000
"""During an outage, only one check-in in this time waits."""
UVICORN_POLL_INTERVAL = 0.025
"""uvicorn lives for at least 0.1 s after SIGTERM. The rest of that time is for the report."""

handlers: set[Callable[[], None]] = set()
"""The functions that close the open clients."""


class EarlyFlush:
    """Reports a client's work at once, if uvicorn is about to end its process."""

    def __init__(self, client: _native.Client) -> None:
        self._client = client
        self._is_stopped = False
        self._uvicorn: Any = None
        # A flush that no node has confirmed within `FLUSH_WAIT`.
        self._overdue: _native.Operation | None = None

    def before_checkout(self) -> None:
        """Looks for uvicorn each time, because an engine may check out before uvicorn serves."""
        if self._uvicorn is not None or "uvicorn" not in sys.modules:
            return
        # While uvicorn serves, the handler is a method of its `Server`.
        server = sigterm_owner()
        if hasattr(server, "should_exit") and not self._is_stopped:
            self._uvicorn = server
            # Without the thread, check-ins still flush.
            with suppress(RuntimeError):
                start_daemon("leasehold-uvicorn", self._follow_uvicorn)

    def stop(self) -> None:
        self._is_stopped = True

    def after_checkin(self) -> None:
        if getattr(self._uvicorn, "should_exit", False):
            self._flush()

    def _follow_uvicorn(self) -> None:
        """Flushes from SIGTERM on, for as long as uvicorn handles signals."""
        server = self._uvicorn
        while not self._is_stopped and sigterm_owner() is server:
            if server.should_exit:
                self._flush()
            time.sleep(UVICORN_POLL_INTERVAL)
        self._uvicorn = None

    def _flush(self) -> None:
        # The client logs its own failures, and a check-in raises none.
        with suppress(LeaseholdError):
            overdue = self._overdue
            if overdue and overdue.poll() is False:
                return
            self._overdue = None
            flush = unwrap(self._client.start_flush(FLUSH_TIMEOUT_MS))
            if not wait_for(flush, FLUSH_WAIT):
                self._overdue = flush


class ExitHook:
    """Runs `handlers` at the end of this process and of its children.

    It uses a finalizer of `multiprocessing`, because workers of older Pythons skip `atexit`. A
    finalizer runs only in the process that has created it, and a new worker deletes all of them.
    """

    def __init__(self) -> None:
        self._finalizer = multiprocessing.util.Finalize(None, on_exit, exitpriority=0)
        os.register_at_fork(after_in_child=self._renew)
        multiprocessing.util.register_after_fork(self, ExitHook._renew)

    def _renew(self) -> None:
        self._finalizer.cancel()
        self._finalizer = multiprocessing.util.Finalize(None, on_exit, exitpriority=0)


def sigterm_owner() -> Any:
    """The object whose method handles SIGTERM, or None."""
    return getattr(signal.getsignal(signal.SIGTERM), "__self__", None)


def on_exit() -> None:
    # Such a worker also runs its finalizers before it waits for its threads, which may be in calls.
    # Some threads end only when that wait begins, so another thread must wait for them.
    if threading.main_thread().is_alive() and other_threads():
        threading.Thread(target=run_handlers_last, name="leasehold-exit", daemon=False).start()
    else:
        run_handlers()


def run_handlers_last() -> None:
    while threads := other_threads():
        threads[0].join()
    run_handlers()


def run_handlers() -> None:
    for handler in list(handlers):
        handler()


def other_threads() -> list[threading.Thread]:
    """The threads for which the process waits before it ends, except the current one."""
    current = threading.current_thread()
    return [
        it for it in threading.enumerate() if it is not current and not it.daemon and it.is_alive()
    ]


hook = ExitHook()
