"""The runner of the SDK for Python, with `asyncio` as its argument for that client.

../README.md lists the commands.
"""

import asyncio
import atexit
import inspect
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import leasehold

WAIT = 60


def pairs(text, sign):
    return [pair.split(sign) for pair in text.split(",")]


async def done(result):
    return await result if inspect.isawaitable(result) else result


class Engine:
    """The commands, by their names."""

    def __init__(self, is_async):
        self.is_async = is_async
        self.kind = leasehold.AsyncClient if is_async else leasehold.Client
        self.started, self.licenses, self.seen = {}, {}, {}
        self.vendor_keys = None

    def trust(self, *files: str) -> None:
        self.vendor_keys = [Path(file).read_bytes() for file in files] or None

    def open(self, nodes, site, call_ms, checkout_ms, *files):
        self.settings = dict(
            zip(["ca", "certificate", "key"], files),
            nodes=dict(pairs(nodes, "@")),
            site=site,
            vendor_keys=self.vendor_keys,
            request_timeout=int(call_ms) / 1000,
            checkout_timeout=int(checkout_ms) / 1000,
        )
        self.client = self.kind(**self.settings)

    def open_folder(self, folder, site, state_dir=None):
        self.client = self.kind.open(folder, site, state_dir=state_dir)

    async def sites(self):
        return " ".join(f"{it.site} {it.reach}" for it in await done(self.client.check_sites()))

    def state(self):
        return " ".join(map(str, self.client.state()))

    async def check(self) -> str:
        it = await done(self.client.check())
        vendor = "verified" if it.is_vendor_verified else "unverified"
        state = "provisional" if it.is_provisional else "current"
        return " ".join([it.address, it.cluster_id, it.site, vendor, state, *it.features])

    def start(self, name, lines, tenant=None, **options):
        units = {feature: int(units) for feature, units in pairs(lines, "=")}
        checkout = self.client.checkout if self.is_async else self.on_thread
        self.started[name] = asyncio.ensure_future(checkout(units, tenant=tenant, **options))

    async def on_thread(self, units, **options):
        """A checkout that blocks can't be canceled, so its caller returns the license."""
        answer = asyncio.ensure_future(asyncio.to_thread(self.client.checkout, units, **options))
        try:
            return await asyncio.shield(answer)
        except asyncio.CancelledError:
            answer.add_done_callback(lambda _: answer.result().checkin())
            raise

    async def answer(self, name):
        self.licenses[name], seen = await self.started.pop(name), ["valid"]
        self.licenses[name].watch(lambda is_valid: seen.append("valid" if is_valid else "lapsed"))
        self.seen[name] = seen
        return "granted"

    def checkout(self, name, *terms):
        self.start(name, *terms)
        return self.answer(name)

    def optional(self, name, lines):
        self.start(name, lines, optional=True)
        return self.answer(name)

    def cancel(self, name):
        self.started[name].cancel()

    def valid(self, name):
        return "yes" if self.licenses[name].is_valid() else "no"

    def left(self, name):
        return round(self.licenses[name].time_left() * 1000)

    def eviction(self, name: str) -> str:
        return self.licenses[name].eviction() or "NONE"

    def changes(self, name):
        return " ".join(self.seen[name])

    def report(self, name, feature, *counts):
        work = zip(["recognitions", "syntheses", "cpa_results"], map(int, counts))
        self.licenses[name].report(feature, **dict(work))

    def checkin(self, name):
        self.licenses[name].checkin()

    def checkin_wait(self, name):
        return self.licenses[name].checkin_and_wait(WAIT)

    def counts(self):
        return " ".join(map(str, self.client.counts()))

    def flush(self):
        return self.client.flush(WAIT)

    def close(self, ms=WAIT * 1000):
        return self.client.close(int(ms) / 1000)

    async def crowd(self, callers, times=1):
        if self.is_async:
            await asyncio.gather(*(self.call(times) for _ in range(int(callers))))
            return
        with ThreadPoolExecutor(int(callers)) as threads:
            list(threads.map(lambda _: asyncio.run(self.call(times)), range(int(callers))))

    async def call(self, times):
        for _ in range(times):
            license = await done(self.client.checkout("asr.tier1"))
            license.report("asr.tier1", recognitions=1)
            await done(license.checkin_and_wait(WAIT))

    def fork(self, name):
        if child := os.fork():
            return None if os.waitpid(child, 0)[1] == 0 else "the child has failed"
        assert not self.licenses[name].is_valid()
        self.licenses[name].checkin()
        try:
            self.client.counts()
        except leasehold.Forked:
            with leasehold.Client(**self.settings) as own, own.checkout("asr.tier1") as license:
                assert license.is_valid()
            # This runs the function that closes the parent's client at the exit.
            atexit._run_exitfuncs()
            os._exit(0)
        os._exit(1)

    async def time_calls(self, times, callers):
        began = time.perf_counter_ns()
        await self.crowd(callers, int(times))
        return time.perf_counter_ns() - began

    def time_valid(self, name, times):
        license, began = self.licenses[name], time.perf_counter_ns()
        for _ in range(int(times)):
            license.is_valid()
        return time.perf_counter_ns() - began


async def result_of(engine, command, *words):
    try:
        result = await done(getattr(engine, command.replace("-", "_"))(*words))
    except leasehold.Denied as it:
        units = f"{it.units_in_use} {it.units_frozen} {it.units_entitled}"
        rule = f" {it.rule}" if it.rule else ""
        return f"denied {it.reason} {round(it.retry_after * 1000)} {it.feature} {units}{rule}"
    except leasehold.Closed:
        return "closed"
    except asyncio.CancelledError:
        return "canceled"
    except leasehold.LeaseholdError as error:
        return f"{type(error).__name__.lower()} {error}"
    return "ok" if result is None else result


async def main():
    engine = Engine(sys.argv[1:] == ["asyncio"])
    while line := await asyncio.to_thread(sys.stdin.readline):
        print(await result_of(engine, *line.split()), flush=True)


asyncio.run(main())
