"""gevent without gunicorn: a signal handler, which runs in gevent's hub, closes the client."""

from gevent import monkey

monkey.patch_all()

import signal

import engine
import gevent
import gevent.event

closed = gevent.event.Event()


def close(*_: object) -> None:
    assert gevent.getcurrent() is gevent.get_hub()
    engine.client.close()
    closed.set()


engine.greenlets()
engine.unfinished_call()
signal.signal(signal.SIGTERM, close)
gevent.get_hub().loop.run_callback(signal.raise_signal, signal.SIGTERM)
assert closed.wait(10)
