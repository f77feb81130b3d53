"""The client whose functions block."""

from __future__ import annotations

import select
import threading

from ._base import TIMEOUT, BaseClient, BaseLicense, Features, lines, milliseconds


class License(BaseLicense):
    """Units that the engine holds. A `with` block checks them in at its end."""

    def checkin_and_wait(self, timeout: float = TIMEOUT) -> None:
        """Returns the units, and waits until a node has confirmed that."""
        self._checkin_and_wait(timeout)


class Client(BaseClient):
    """Any thread may use a client. After `os.fork`, the child must open its own."""

    def checkout(self, features: Features, *, wait: float = 0) -> License:
        """Checks out all of the units, or none. If they are in use, this waits up to `wait`
        seconds (at most 60) for them. Raises `Denied` or `Unavailable`."""
        return License(self._native.checkout(lines(features), milliseconds(wait)), self._held)

    def flush(self, timeout: float = TIMEOUT) -> None:
        """Reports all work now, and waits until nodes have confirmed that and all check-ins."""
        self._native.flush(milliseconds(timeout))

    def close(self, timeout: float = TIMEOUT) -> None:
        """Checks all licenses in, and waits as `flush` does. The client is closed even if this
        raises `Unavailable`. A client that is open when the program ends is closed then."""
        self._close(timeout)

    def __enter__(self) -> Client:  # noqa: PYI034 (Python 3.9 has no `Self`)
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _begin(self) -> None:
        threading.Thread(target=self._follow_events, name="leasehold", daemon=True).start()

    def _follow_events(self) -> None:
        events = select.poll()
        events.register(self._native.event_fd(), select.POLLIN)
        while self._dispatch():
            events.poll()
