"""A WSGI application. The node has one unit of `cpa`."""

import os
from typing import Callable

import leasehold

client = leasehold.Client(os.environ["LEASEHOLD_ENGINES"])


def call() -> None:
    with client.checkout("asr.tier1") as license:
        license.report("asr.tier1", recognitions=1)


def unfinished_call() -> None:
    client.checkout("asr.tier1").report("asr.tier1", recognitions=1)


def greenlets() -> None:
    """Greenlets run while others wait for a unit, and a killed one stops waiting."""
    import gevent

    def wait_until_asking(count: int) -> None:
        with gevent.Timeout(10):
            while client.counts().asking != count:
                gevent.sleep(0.01)

    holder = client.checkout("cpa", wait=10)
    killed = gevent.spawn(client.checkout, "cpa", wait=60)
    wait_until_asking(1)
    killed.kill()
    wait_until_asking(0)

    waiting = gevent.spawn(client.checkout, "cpa", wait=10)
    wait_until_asking(1)
    holder.checkin()
    waiting.get().checkin_and_wait()


def app(environ: dict[str, str], start_response: Callable[..., object]) -> list[bytes]:
    routes = {"/call": call, "/unfinished-call": unfinished_call, "/greenlets": greenlets}
    routes[environ["PATH_INFO"]]()
    start_response("200 OK", [])
    return []
