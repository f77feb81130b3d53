"""The client for asyncio."""

from __future__ import annotations

import asyncio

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
from ._errors import Invalid, unwrap
from ._operations import PAUSE_MAX, pause_after


class AsyncLicense(BaseLicense):
    """Units that the engine holds. A `with` block checks them in at its end, and does not block."""

    async def checkin_and_wait(self, timeout: float = TIMEOUT) -> None:
        """Returns the units, and waits until a node has confirmed that."""
        loop = asyncio.get_running_loop()
        ended = loop.create_future()
        with self._checking_in(
            timeout, lambda: loop.call_soon_threadsafe(ended.set_result, None)
        ) as checkin:
            # No event comes after a close, or if the client's own loop has ended.
            while not unwrap(checkin.poll()):
                await asyncio.wait([ended], timeout=PAUSE_MAX)

    async def __aenter__(self) -> AsyncLicense:  # noqa: PYI034 (Python 3.9 has no `Self`)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.checkin()


class AsyncClient(BaseClient):
    """A client for one event loop: the one that first uses it. Licenses are renewed even while
    that loop is blocked."""

    async def check(self) -> ClusterCheck:
        """Like `Client.check`."""
        loop = self._own_loop()
        pending, began = unwrap(self._native.start_check()), loop.time()
        while (check := poll_check(pending)) is None:
            await asyncio.sleep(pause_after(loop.time() - began))
        return check

    async def check_sites(self) -> list[SiteCheck]:
        """Like `Client.check_sites`."""
        loop = self._own_loop()
        pending, began = unwrap(self._native.start_site_check()), loop.time()
        while (sites := poll_sites(pending)) is None:
            await asyncio.sleep(pause_after(loop.time() - began))
        return sites

    async def checkout(
        self,
        features: Features,
        *,
        wait: float = 0,
        tenant: str | None = None,
        optional: bool = False,
    ) -> AsyncLicense:
        """Like `Client.checkout`. If the task is canceled, the checkout is, too."""
        loop = self._own_loop()
        self._early_flush.before_checkout()
        request = tenant_name(tenant), lines(features), milliseconds(wait), bool(optional)
        ticket = unwrap(self._native.start_checkout(*request))
        answer = self._answers[ticket] = loop.create_future()
        try:
            return AsyncLicense(unwrap(await answer), self)
        except asyncio.CancelledError:
            self._native.cancel(ticket)
            if answer.done() and not answer.cancelled():
                abandon(answer.result())
            raise
        finally:
            del self._answers[ticket]

    async def flush(self, timeout: float = TIMEOUT) -> None:
        """Like `Client.flush`."""
        await asyncio.to_thread(self._flush, timeout)

    async def close(self, timeout: float = TIMEOUT) -> None:
        """Like `Client.close`."""
        await asyncio.to_thread(self._close, timeout)

    async def __aenter__(self) -> AsyncClient:  # noqa: PYI034 (Python 3.9 has no `Self`)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _begin(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._answers: dict[int, asyncio.Future[Answer]] = {}

    def _own_loop(self) -> asyncio.AbstractEventLoop:
        loop, descriptor = asyncio.get_running_loop(), unwrap(self._native.event_fd())
        if self._loop is None or self._loop.is_closed():
            self._loop = loop
            loop.add_reader(descriptor, lambda: self._dispatch() or loop.remove_reader(descriptor))
        elif self._loop is not loop:
            raise Invalid("this client belongs to another event loop: open one for each loop")
        return loop

    def _on_answer(self, ticket: int, answer: Answer) -> None:
        waiting = self._answers.get(ticket)
        if waiting is None or waiting.done():
            abandon(answer)
        else:
            waiting.set_result(answer)
