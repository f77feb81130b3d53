"""A real License Node, and a client that checks each answer against the OpenAPI file."""

import contextlib
import functools
import os
import random
import re
import socket
import sqlite3
import subprocess
import uuid

import jsonschema_rs
import requests
import yaml
from cluster import PATIENCE_S, PROGRAMS, ROOT, run, until

OPENAPI_FILE = ROOT / "crates/cloud/license-node/openapi.yaml"
OPENAPI = yaml.safe_load(OPENAPI_FILE.read_text())
OPERATIONS = {
    (method.upper(), path): operation
    for path, item in OPENAPI["paths"].items()
    for method, operation in item.items()
    if method != "parameters"
}
ROLES = ["viewer", "support", "sales", "billing"]


def unique():
    return uuid.uuid4().hex


def license_set(units=200, **fields):
    return {
        "name": "production",
        "kind": "production",
        "starts": "2020-01-01",
        "contract_end": "2090-12-31",
        "maintenance_until": "2090-12-31",
        "features": [{"feature": "asr.tier1", "units": units}],
    } | fields


def units(delta, **fields):
    return [{"set": "production", "feature": "asr.tier1", "delta": delta} | fields]


def order(**fields):
    return {"reference": unique()} | fields


def closed(schema):
    """Forbids undocumented fields. The file allows them, so that old clients accept new ones."""
    if not isinstance(schema, dict):
        return schema
    if "$ref" in schema:
        return schema | {"unevaluatedProperties": False}
    return {
        key: [part if "$ref" in part else closed(part) for part in value]
        if key == "allOf"
        else closed(value)
        for key, value in schema.items()
    }


@functools.cache
def validator(reference):
    schema = closed({"$ref": reference}) | {"components": closed(OPENAPI["components"])}
    return jsonschema_rs.Draft202012Validator(schema, validate_formats=True)


def check_against_openapi(method, path, answer):
    described = OPENAPI["components"]["responses"]["Error"]
    if answer.ok:
        [described] = [
            operation["responses"][str(answer.status_code)]
            for (its_method, template), operation in OPERATIONS.items()
            if its_method == method and re.fullmatch(re.sub("{.*?}", "[^/]+", template), path)
        ]
    else:
        assert f"{answer.status_code} `{answer.json()['error']}`" in described["description"]
    media_type = answer.headers["Content-Type"].split(";")[0]
    schema = described["content"][media_type]["schema"]
    if media_type == "application/json":
        validator(schema["$ref"]).validate(answer.json())


class LicenseNode(contextlib.ExitStack):
    def __init__(self, folder, database):
        super().__init__()
        self.folder, self.postgres = folder, None
        self.options = ["--dir", folder / "vendor"]
        if database == "postgres":
            new_database = os.environ["LICENSE_NODE_TEST_NEW_DATABASE"]
            self.postgres = subprocess.check_output(new_database, text=True)
            self.options += ["--database", self.postgres]
        # Each has a loopback address of its own, so its ports are free.
        self.host = "127." + ".".join(str(random.randint(10, 250)) for _ in range(3))
        self.url = f"http://{self.host}:27502/api/v1"
        self.command("init")
        self.tokens = {role: self.command("token", "add", role, "--role", role) for role in ROLES}

    def command(self, *arguments):
        return run("license-node", *self.options, *arguments).stdout.strip()

    def serve(self, *arguments, **options):
        listeners = ["--listen", f"{self.host}:27500", "--office", f"{self.host}:27502"]
        arguments = [*self.options, "serve", *listeners, *arguments]
        return self.start(27502, "license-node", *arguments, **options)

    def start(self, port, program, *arguments, **options):
        process = self.enter_context(subprocess.Popen([PROGRAMS / program, *arguments], **options))
        self.callback(process.kill)

        def is_listening():
            assert process.poll() is None, f"{program} has ended"
            with socket.socket() as probe:
                return probe.connect_ex((self.host, port)) == 0

        until(f"{program} listens", is_listening)
        return process

    def sql(self, statements):
        if self.postgres:
            psql = ["psql", "--quiet", "--no-psqlrc", self.postgres, "--command", statements]
            subprocess.run(psql, check=True)
            return
        with contextlib.closing(sqlite3.connect(self.folder / "vendor/license-node.db")) as file:
            file.executescript(statements)

    def send(self, method, path, body=None, token="sales", headers=None, **options):
        """`token` is a role, a secret, or None."""
        bearer = {"Authorization": f"Bearer {self.tokens.get(token, token)}"} if token else {}
        options |= {"json": body, "headers": bearer | (headers or {}), "timeout": PATIENCE_S}
        answer = requests.request(method, self.url + path, **options)
        check_against_openapi(method, path.split("?")[0], answer)
        return answer

    def succeed(self, *arguments, **options):
        answer = self.send(*arguments, **options)
        assert answer.ok, answer.text
        return answer.json()

    def get(self, path, **query):
        return self.succeed("GET", path, params=query)

    def post(self, *arguments, **options):
        return self.succeed("POST", *arguments, **options)

    def fail(self, *arguments, **options):
        answer = self.send(*arguments, **options)
        assert not answer.ok, answer.text
        return answer.status_code, answer.json()["field"]

    def all(self, path, **query):
        page = self.get(path, **query)
        rest = self.all(path, **query | {"after": page["next"]}) if page["next"] else []
        return page["items"] + rest

    def add_installation(self):
        """Returns an installation of a new customer, with 200 units."""
        customer = self.post("/customers", {"name": unique()})
        added = self.post("/installations", {"customer_id": customer["id"], "name": "main"})
        self.post(f"/installations/{added['id']}/orders", order(sets=[license_set()]))
        return added

    def add_cluster(self, installation, features=1):
        """Stores a flagged cluster that has used each feature once a day in January 2025."""
        cluster, series = unique(), "0" * 16
        key = "0" * 64
        rows = [f"'f{number}', 'production'" for number in range(features)]
        start = f"'{cluster}', '{series}'"
        days = [
            f"({start}, '2025-01-{day:02}', {row}, 1, 0, 0)" for day in range(1, 32) for row in rows
        ]
        self.sql(f"""
            INSERT INTO clusters VALUES ('{cluster}', {installation}, 0, '{key}', '{key}',
                '{series}', 1738300000, 'file', 1, '0.3.0', 0, 1);
            INSERT INTO flags VALUES ('{cluster}', 'fork', 0, 0);
            INSERT INTO backup_use VALUES ('{cluster}', 'standby', 2, 1, 600);
            INSERT INTO usage VALUES {", ".join(f"({start}, {row}, 31, 0, 0)" for row in rows)};
            INSERT INTO days VALUES {", ".join(days)};
        """)
        return cluster
