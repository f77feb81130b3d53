"""How the SDK behaves in its process. `run` starts the node, which has one unit of `cpa`."""

from __future__ import annotations

import asyncio
import csv
import gc
import multiprocessing
import os
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import unittest
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any, Callable

import leasehold

NODE = os.environ["LEASEHOLD_ENGINES"]
TIMEOUT = 30
VENDOR_KEY = b"""-----BEGIN PUBLIC KEY-----
MCowBQYDK2VwAyEA1xfBPCzWgFRYx8XB+ZBogd1gi5SSQnt78tXMBG1Zl8I=
-----END PUBLIC KEY-----
"""


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.01)


class NativeCalls:
    """A profiler that notes when a native function of the SDK lets Python code run."""

    def __init__(self) -> None:
        self.current: str | None = None
        self.seen: set[str] = set()
        self.faults: set[str] = set()

    def __call__(self, frame: FrameType, event: str, function: Any) -> None:
        if event == "call" and self.current:
            self.faults.add(f"{self.current} has called {frame.f_code.co_name}")
        elif event == "c_call" and is_native(function):
            self.seen.add(function.__name__)
            self.current = function.__name__
        elif event in ("c_return", "c_exception"):
            self.current = None

    def observe(self, stop: threading.Event) -> None:
        while not stop.wait(0.0001):
            if self.current:
                self.faults.add(f"{self.current} has given up the GIL")


def is_native(function: Any) -> bool:
    owner = type(getattr(function, "__self__", None))
    return owner in vars(sys.modules["leasehold._native"]).values()


class Exits(unittest.TestCase):
    def test_native_functions_keep_the_gil_and_run_no_python_code(self) -> None:
        """Otherwise CPython could end a daemon thread inside of them, when the program exits."""
        calls, stop = NativeCalls(), threading.Event()
        observer = threading.Thread(target=calls.observe, args=(stop,))
        # Threads take turns only if they give up the GIL, and nearly each new object is collected.
        self.addCleanup(sys.setswitchinterval, sys.getswitchinterval())
        sys.setswitchinterval(TIMEOUT)
        self.addCleanup(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(1)
        self.addCleanup(gc.callbacks.pop)
        gc.callbacks.append(lambda *_: None)
        observer.start()
        sys.setprofile(calls)
        try:
            with leasehold.Client(NODE) as client:
                license = client.checkout("cpa", wait=TIMEOUT)
                with suppress(leasehold.Denied):
                    client.checkout("cpa", wait=0.1)
                with suppress(leasehold.Invalid):
                    license.report("unknown", recognitions=1)
                license.checkin_and_wait()
                client.check()
                client.counts()
                client.flush()
        finally:
            sys.setprofile(None)
            stop.set()
            observer.join()
        self.assertEqual(calls.faults, set())
        self.assertLessEqual({"report", "counts"}, calls.seen)

    def test_a_first_checkout_works_in_an_exit_handler(self) -> None:
        program = (
            f"import atexit, leasehold; client = leasehold.Client({NODE!r});"
            "atexit.register(lambda: print(client.checkout('asr.tier1').is_valid()))"
        )
        printed = subprocess.check_output([sys.executable, "-c", program], timeout=TIMEOUT)
        self.assertEqual(printed, b"True\n")

    def test_a_worker_closes_its_client_after_its_threads_have_ended(self) -> None:
        context = multiprocessing.get_context("fork")
        was_valid = context.Event()

        def call(license: leasehold.License) -> None:
            threading.main_thread().join()
            if license.is_valid():
                was_valid.set()

        def work() -> None:
            license = leasehold.Client(NODE).checkout("cpa", wait=TIMEOUT)
            threading.Thread(target=call, args=(license,)).start()

        worker = context.Process(target=work)
        worker.start()
        worker.join(TIMEOUT)
        self.assertEqual((worker.exitcode, was_valid.is_set()), (0, True))
        with leasehold.Client(NODE) as client:
            self.assertTrue(client.checkout("cpa", wait=5).is_valid())


class Sigterm(unittest.TestCase):
    """Each program reports 7 recognitions, and holds the only unit of `cpa`."""

    def start(self, rest: str) -> subprocess.Popen[bytes]:
        program = f"""if True:
            import multiprocessing, os, signal, sys, time, leasehold
            def call():
                client = leasehold.Client({NODE!r})
                license = client.checkout('cpa', wait={TIMEOUT})
                license.report('cpa', recognitions=7)
                print(flush=True)
                return client
            {rest}"""
        self.billed = billed_recognitions()
        process = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE)
        self.addCleanup(process.kill)
        assert process.stdout
        with process.stdout:
            process.stdout.readline()
        return process

    def assert_ends_and_is_billed(self, process: subprocess.Popen[bytes], code: int) -> None:
        self.assertEqual(process.wait(TIMEOUT), code)
        wait_until(lambda: billed_recognitions() == self.billed + 7)
        with leasehold.Client(NODE) as client:
            client.checkout("cpa")

    def test_a_program_that_is_busy_in_native_code_reports_its_work_and_dies(self) -> None:
        process = self.start("call(); sum(range(10**12))")
        process.terminate()
        self.assert_ends_and_is_billed(process, -signal.SIGTERM)

    def test_a_program_whose_terminal_closes_reports_its_work(self) -> None:
        process = self.start(
            f"signal.signal(signal.SIGHUP, signal.SIG_DFL); call(); time.sleep({TIMEOUT})"
        )
        process.send_signal(signal.SIGHUP)
        self.assert_ends_and_is_billed(process, -signal.SIGHUP)

    def test_a_program_that_kills_itself_does_not_go_on(self) -> None:
        process = self.start("call(); signal.raise_signal(signal.SIGTERM); os._exit(3)")
        self.assert_ends_and_is_billed(process, -signal.SIGTERM)

    def test_a_handler_of_the_program_stays(self) -> None:
        handler = "signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))"
        process = self.start(f"{handler}; call(); time.sleep({TIMEOUT})")
        process.terminate()
        self.assert_ends_and_is_billed(process, 3)

    def test_the_end_of_a_forked_child_leaves_its_parent_alone(self) -> None:
        child = "multiprocessing.get_context('fork').Process(target=signal.raise_signal, args=[15])"
        ends = "child.start(); child.join(); client.counts(); sys.exit(-child.exitcode)"
        process = self.start(f"client = call(); child = {child}; {ends}")
        self.assert_ends_and_is_billed(process, signal.SIGTERM)

    def test_a_pool_reports_the_work_of_the_workers_that_it_terminates(self) -> None:
        pool = "pool = multiprocessing.get_context('fork').Pool(1, call)"
        process = self.start(f"{pool}; pool.apply(os.getpid); pool.terminate()")
        self.assert_ends_and_is_billed(process, 0)


def billed_recognitions() -> int:
    totals = ["leasehold", "usage", "totals", "--csv", "--plain-text"]
    rows = csv.reader(subprocess.check_output(totals, text=True).splitlines())
    return sum(int(row[3]) for row in rows if row[0] == "cpa" and row[2] == "recognitions")


class Forks(unittest.TestCase):
    def test_a_child_can_use_a_client_only_if_its_parent_has_not(self) -> None:
        def exit_code_of_child() -> int | None:
            def work() -> None:
                try:
                    client.checkout("asr.tier1")
                except leasehold.Forked:
                    sys.exit(3)

            child = multiprocessing.get_context("fork").Process(target=work)
            child.start()
            child.join(TIMEOUT)
            return child.exitcode

        with leasehold.Client(NODE) as client:
            self.assertEqual(exit_code_of_child(), 0)
            client.checkout("asr.tier1")
            self.assertEqual(exit_code_of_child(), 3)


class Cancellation(unittest.TestCase):
    def setUp(self) -> None:
        holder = leasehold.Client(NODE)
        self.addCleanup(holder.close)
        holder.checkout("cpa", wait=TIMEOUT)

    def test_a_keyboard_interrupt_cancels_the_checkout(self) -> None:
        def interrupt() -> None:
            wait_until(lambda: client.counts().asking)
            os.kill(os.getpid(), signal.SIGINT)

        previous = signal.signal(signal.SIGINT, signal.default_int_handler)
        self.addCleanup(signal.signal, signal.SIGINT, previous)
        with leasehold.Client(NODE) as client:
            with self.assertRaises(KeyboardInterrupt):
                threading.Thread(target=interrupt).start()
                client.checkout("cpa", wait=60)
            self.assert_stops_asking(client.counts)

    def test_a_canceled_task_cancels_the_checkout(self) -> None:
        async def main() -> None:
            async with leasehold.AsyncClient(NODE) as client:
                task = asyncio.ensure_future(client.checkout("cpa", wait=60))
                await asyncio.to_thread(wait_until, lambda: client.counts().asking)
                task.cancel()
                with self.assertRaises(asyncio.CancelledError):
                    await task
                self.assert_stops_asking(client.counts)

        asyncio.run(main())

    def assert_stops_asking(self, counts: Callable[[], leasehold.Counts]) -> None:
        began = time.monotonic()
        wait_until(lambda: not counts().asking)
        # A node ends a wait by itself after 15 s at the earliest.
        self.assertLess(time.monotonic() - began, 10)


class Imports(unittest.TestCase):
    def test_the_package_does_not_hide_generated_stubs(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "leasehold/v1").mkdir(parents=True)
            Path(folder, "leasehold/v1/licensing_pb2.py").touch()
            program = "import leasehold.v1.licensing_pb2; leasehold.Client"
            subprocess.run([sys.executable, "-c", program], cwd=folder, check=True)


class Settings(unittest.TestCase):
    def test_an_engine_version_begins_with_numbers(self) -> None:
        leasehold.Client(NODE, engine_version="14.1.100").close()
        self.assertRaises(leasehold.Invalid, leasehold.Client, NODE, engine_version="new")


class StartCheck(unittest.TestCase):
    def test_both_clients_list_the_features_and_take_no_license(self) -> None:
        async def check_with_asyncio() -> leasehold.ClusterCheck:
            async with leasehold.AsyncClient(NODE) as client:
                return await client.check()

        with leasehold.Client(NODE) as client:
            check = client.check()
            self.assertEqual(client.counts(), (0, 0, 0, 0))
        self.assertEqual(
            (check.address, check.site, check.is_vendor_verified), (NODE, "dev", False)
        )
        self.assertEqual(check.features, ("asr.tier1", "cpa"))
        self.assertEqual(asyncio.run(check_with_asyncio()).features, check.features)
        self.assertRaises(leasehold.Closed, client.check)

    def test_it_lists_no_feature_whose_maintenance_ended_before_the_build(self) -> None:
        with leasehold.Client(NODE, build_date="2199-01-01") as client:
            self.assertEqual(client.check().features, ())


class VendorKeys(unittest.TestCase):
    def test_no_mistake_turns_the_proof_off(self) -> None:
        mistakes: dict[str, list[Any]] = {
            "1 to 16": [[], iter([]), b"", "", [VENDOR_KEY] * 17],
            "as bytes": [False, VENDOR_KEY, [None], [VENDOR_KEY.decode()], [Path("key.pem")]],
            "vendor key 2": [[VENDOR_KEY, b""]],
            "TLS": [[VENDOR_KEY], iter([bytearray(VENDOR_KEY)])],
        }
        for words, values in mistakes.items():
            for keys in values:
                with self.assertRaisesRegex(leasehold.Invalid, words):
                    leasehold.Client(NODE, vendor_keys=keys)

    def test_a_forked_child_asks_for_the_proof(self) -> None:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.set_alpn_protocols(["leasehold-proof/1", "h2"])
        with tempfile.TemporaryDirectory() as folder:
            command = ["leasehold", "certs", "dev", "--out", folder, "--node", "node"]
            subprocess.run(command, check=True, capture_output=True)
            tls.load_cert_chain(f"{folder}/node.pem", f"{folder}/node-key.pem")
            ca = Path(folder, "ca.pem").read_bytes()
        with tls.wrap_socket(socket.create_server(("127.0.0.1", 0)), server_side=True) as server:
            server.settimeout(TIMEOUT)
            address = f"127.0.0.1:{server.getsockname()[1]}"
            client = leasehold.Client(
                address, ca=ca, vendor_keys=[VENDOR_KEY], connect_timeout=TIMEOUT
            )
            self.addCleanup(client.close)
            child = multiprocessing.get_context("fork").Process(target=client.check)
            child.start()
            self.addCleanup(child.join)
            self.addCleanup(child.kill)
            with server.accept()[0] as connection:
                self.assertEqual(connection.selected_alpn_protocol(), "leasehold-proof/1")


class Certificates(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
        issued = "-CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE"
        for name, options in ("ca", ""), ("engine", issued):
            command = f"{request} -subj /CN={name} -keyout {name}.key -out {name}.pem {options}"
            subprocess.run(command.split(), cwd=folder.name, check=True, capture_output=True)
        self.ca, self.certificate, self.key = (
            Path(folder.name, name) for name in ("ca.pem", "engine.pem", "engine.key")
        )

    def test_each_file_can_be_given_as_bytes(self) -> None:
        files = {"ca": self.ca, "certificate": self.certificate, "key": self.key}
        for name, file in files.items():
            settings: dict[str, Any] = {**files, name: file.read_bytes()}
            leasehold.Client(NODE, **settings).close()
            settings[name] = b"no PEM"
            self.assertRaises(leasehold.Invalid, leasehold.Client, NODE, **settings)

    def test_no_exception_contains_the_key(self) -> None:
        text = self.key.read_text()
        secret = text.splitlines()[1]
        files = {"ca": self.ca, "certificate": self.certificate, "key": self.key}
        for name in files:
            for mistake in (text, Path(text), text.replace("\n", "\\n"), text.encode()[:-40]):
                settings: dict[str, Any] = {**files, name: mistake}
                with self.assertRaises(leasehold.Invalid) as raised:
                    leasehold.Client(NODE, **settings)
                lines = traceback.format_exception(None, raised.exception, None)
                self.assertNotIn(secret[-16:].strip("/"), "".join(lines))


if __name__ == "__main__":
    unittest.main()
