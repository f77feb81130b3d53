"""ASGI applications with one client at the top of their module."""

import asyncio
import os
import signal
from collections.abc import Awaitable
from typing import Any, Callable

import leasehold

Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

client = leasehold.AsyncClient(os.environ["LEASEHOLD_ENGINES"])
blocking_client = leasehold.Client(os.environ["LEASEHOLD_ENGINES"])


async def app(scope: Message, receive: Receive, send: Send) -> None:
    if scope["type"] == "lifespan":
        await lifespan(receive, send)
        return
    if (path := scope["path"]) != "/":
        license = await client.checkout("asr.tier1")
        print("began", path, flush=True)
        if path == "/call-until-shutdown":
            await shutdown()
        license.report("asr.tier1", recognitions=1)
        if path != "/unfinished-call":
            license.checkin()
    await respond(send)


async def app_with_threads(scope: Message, receive: Receive, send: Send) -> None:
    """Runs its calls on other threads, as FastAPI does with plain functions."""

    def call() -> None:
        with blocking_client.checkout("asr.tier1") as license:
            print("began", scope["path"], flush=True)
            license.report("asr.tier1", recognitions=1)

    if scope["path"] != "/":
        await asyncio.to_thread(call)
    await respond(send)


async def lifespan(receive: Receive, send: Send) -> None:
    await receive()
    await send({"type": "lifespan.startup.complete"})
    await receive()
    await client.close()
    await send({"type": "lifespan.shutdown.complete"})


async def shutdown() -> None:
    """Waits until uvicorn has closed its port, and waits only for the requests in flight."""
    handler: Any = signal.getsignal(signal.SIGTERM)
    while handler.__self__.servers[0].is_serving():
        await asyncio.sleep(0.01)


async def respond(send: Send) -> None:
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body"})
