"""A private server for each contender, on loopback.

Each context yields the address for its client. When it ends, it asks the server whether all units
are back, so that no client can count a check-in that the server has not seen.
"""

from __future__ import annotations

import contextlib
import json
import os
import pwd
import secrets
import signal
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from processes import FEATURE, UNITS, Broken, background, free_ports, metric, run


@contextlib.contextmanager
def node(program: Path, work: Path, checkouts: Callable[[], int]) -> Iterator[str]:
    """A development node. `checkouts` says how many the clients have counted."""
    options = ["--free-ports", "--features", f"{FEATURE}={UNITS}", "--data-dir", work / "node"]
    with background(work / "node.log", program, "serve", "--dev", *options) as server:
        ready = json.loads(server.wait_for_line('"engines":'))
        yield ready["engines"]
        server.wait_until(
            f"{checkouts()} check-ins at the node, and no running checkout",
            lambda: (
                metric(ready["http"], "leasehold_checkouts_returned_total") == checkouts()
                and metric(ready["http"], "leasehold_checkouts_running") == 0
            ),
        )


@contextlib.contextmanager
def redis(work: Path) -> Iterator[str]:
    """Redis with semaphore.lua, whose digest the client finds in SEMAPHORE_SHA."""
    (port,) = free_ports(1)
    options = ["--bind", "127.0.0.1", "--port", port, "--dir", work, "--save", ""]
    options += ["--appendonly", "yes", "--appendfsync", "everysec"]
    # Unlike SIGKILL, SIGTERM also ends a child that rewrites the append-only file.
    with background(work / "redis.log", "redis-server", *options, stop=signal.SIGTERM) as server:
        server.wait_for_line("Ready to accept connections")
        cli = ["redis-cli", "-h", "127.0.0.1", "-p", port]
        script = Path(__file__).with_name("semaphore.lua").read_text()
        os.environ["SEMAPHORE_SHA"] = run(*cli, "SCRIPT", "LOAD", script)
        yield str(port)
        expect_none_in_use("Redis", run(*cli, "ZCARD", FEATURE))


@contextlib.contextmanager
def postgres(work: Path) -> Iterator[str]:
    """PostgreSQL with its default settings, and a table of one row."""
    programs = postgres_programs()
    (port,) = free_ports(1)
    # Without a password, any user of the machine could run programs as the server's user.
    password = os.environ["PGPASSWORD"] = secrets.token_hex()
    with tempfile.TemporaryDirectory(prefix="leasehold-bench-") as folder:
        Path(folder, "password").write_text(password)
        owner: dict[str, Any] = {"cwd": folder}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            user = pwd.getpwnam("nobody")
            owner.update(user=user.pw_uid, group=user.pw_gid, extra_groups=[])
            for path in (Path(folder), Path(folder, "password")):
                os.chown(path, user.pw_uid, user.pw_gid)
        setup = ["--username=bench", "--pwfile=password", "--auth=scram-sha-256", "--no-locale"]
        run(programs / "initdb", "-D", "data", *setup, **owner)
        command = [programs / "postgres", "-D", "data", "-h", "127.0.0.1", "-p", port, "-k", ""]
        with background(work / "postgres.log", *command, stop=signal.SIGQUIT, **owner) as server:
            server.wait_for_line("ready to accept connections")
            address = f"host=127.0.0.1 port={port} user=bench dbname=postgres sslmode=disable"
            psql = [programs / "psql", "--no-psqlrc", "--no-align", "--tuples-only", address, "-c"]
            run(*psql, "CREATE TABLE pools (feature text PRIMARY KEY, units int, used int)")
            run(*psql, f"INSERT INTO pools VALUES ('{FEATURE}', {UNITS}, 0)")
            yield address
            expect_none_in_use("PostgreSQL", run(*psql, "SELECT used FROM pools"))


def postgres_programs() -> Path:
    """The folder of the newest PostgreSQL, which Debian keeps out of the PATH."""
    found = [path.parent for path in Path("/usr/lib/postgresql").glob("*/bin/initdb")]
    if not found:
        raise Broken("/usr/lib/postgresql has no server: run `scripts/setup bench`")
    return max(found, key=lambda folder: float(folder.parent.name))


def expect_none_in_use(server: str, units: str) -> None:
    if units != "0":
        raise Broken(f"{server} has {units} units in use after the last check-in, expected 0")
