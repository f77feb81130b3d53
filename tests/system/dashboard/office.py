"""Two License Nodes behind an nginx that ends TLS, and their staff.

They share a SQLite file, or PostgreSQL if the tests run under `scripts/tools/with-postgres`.
"""

import contextlib
import http.client
import json
import os
import re
import socket
import sqlite3
import subprocess
import urllib.parse

from cluster import PATIENCE_S, PROGRAMS, run, until
from conftest import Person
from playwright.sync_api import expect
from proxy import Proxy
from test_pages import is_too_wide, violations

ROLES = ["viewer", "support", "sales", "billing"]
PORTS = [27421, 27422]
SLOW_NETWORK = {"offline": False, "latency": 200, "downloadThroughput": -1, "uploadThroughput": -1}


class Office:
    def __init__(self, cluster):
        self.cluster, self.folder = cluster, cluster.folder / "vendor"
        self.host, self.identity_proxy = f"{cluster.network}.9", f"{cluster.network}.8"
        self.environment = os.environ | {"LICENSE_NODE_DIR": str(self.folder)}
        self.environment.pop("LICENSE_NODE_DATABASE", None)
        if create := os.environ.get("LICENSE_NODE_TEST_NEW_DATABASE"):
            self.environment["LICENSE_NODE_DATABASE"] = run(create).stdout
        self.proxy = Proxy(cluster.nodes[0], [f"{self.host}:{it}" for it in PORTS], has_tls=True)

    def start(self):
        self.command("init", "--root", self.cluster.folder / "keys/vendor.private.pem")
        for role in ROLES:
            self.command("person", "add", role, "--role", role)
        for reports, pages in enumerate(PORTS, 27410):
            command = [PROGRAMS / "license-node", "serve", "--listen", f"{self.host}:{reports}"]
            command += ["--office", f"{self.host}:{pages}", "--identity-header", "X-User"]
            command += ["--identity-proxy", self.identity_proxy]
            self.cluster.processes.append(subprocess.Popen(command, env=self.environment))
        until("the servers listen", lambda: all(map(self.is_listening, PORTS)))
        self.proxy.start()

    def is_listening(self, port):
        with socket.socket() as connection:
            return connection.connect_ex((self.host, port)) == 0

    def command(self, *arguments):
        return run("license-node", *arguments, env=self.environment).stdout.strip()

    def link(self, name, url):
        return self.command("link", name, "--url", url)

    def events(self):
        listed = json.loads(self.command("event", "list", "--json"))
        return [(it["actor"], it["kind"]) for it in listed if it["actor"] in ROLES]

    def sql(self, script):
        """Stores what would otherwise take weeks."""
        if url := self.environment.get("LICENSE_NODE_DATABASE"):
            run("/usr/bin/env", "psql", url, "--command", script)
        else:
            with contextlib.closing(sqlite3.connect(self.folder / "license-node.db")) as database:
                database.executescript(script)

    def request(self, path, form=None, user=None, source=None, port=PORTS[0], **headers):
        """Asks a server directly, by default from the address of the identity proxy."""
        source = (source or self.identity_proxy, 0)
        headers = {"Origin": f"http://{self.host}:{port}"} | headers
        headers |= {"X-User": user} if user else {}
        connection = http.client.HTTPConnection(self.host, port, PATIENCE_S, source)
        with contextlib.closing(connection):
            body = form and urllib.parse.urlencode(form)
            connection.request("POST" if form else "GET", path, body, headers)
            response = connection.getresponse()
            response.text = response.read().decode()
        return response

    def session(self, name):
        """Returns the cookie and the CSRF token of a new session."""
        link = self.link(name, self.proxy.url).split("=")[1]
        cookie = self.request("/sign-in", {"token": link}).headers["Set-Cookie"].split(";")[0]
        return cookie, hidden(self.request("/", Cookie=cookie), "token")


def hidden(response, name):
    return re.search(f'name="{name}" value="([^"]*)"', response.text)[1]


class Staff(Person):
    START_PAGE = "What needs attention"

    def go_to(self, title):
        self.page.wait_for_load_state()
        if self.page.get_by_role("button", name="Menu").is_visible():
            self.press("Menu")
        super().go_to(title)

    def fill(self, fields, button=None):
        for label, text in fields.items():
            self.field(label).fill(str(text))
        if button:
            self.press(button)

    def press_twice(self, name):
        """Double-clicks on a slow network. The browser drops the first answer, and shows the second.

        Each answer is held back, so both clicks reach a server even on a busy machine.
        """
        button = self.page.get_by_role("button", name=name)
        self.page.wait_for_load_state()
        button.hover()
        box = button.bounding_box()
        click = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
        click |= {"button": "left", "clickCount": 1}
        devtools, held = self.context.new_cdp_session(self.page), []
        devtools.on("Fetch.requestPaused", lambda event: held.append(event))
        devtools.send("Network.enable")
        devtools.send("Network.emulateNetworkConditions", SLOW_NETWORK)
        answers = {"resourceType": "Document", "requestStage": "Response"}
        devtools.send("Fetch.enable", {"patterns": [answers]})

        def count_answers():
            # Playwright delivers events only during a call.
            devtools.send("Browser.getVersion")
            return sum("responseStatusCode" in it for it in held)

        for count in [1, 2]:
            for step in ["mousePressed", "mouseReleased"]:
                devtools.send("Input.dispatchMouseEvent", click | {"type": step})
            until("a server answers", lambda count=count: count_answers() == count)
        with self.page.expect_event("load"):
            devtools.send("Fetch.disable")
        devtools.detach()
        assert {it["request"]["method"] for it in held} == {"POST"}
        self.sees_no("Nothing was changed")

    def field(self, label):
        return self.page.get_by_label(re.compile("^" + re.escape(label)))

    def is_rejected(self, label, typed, reason):
        self.sees(f"Check “{label}", within="#nothing-was-changed")
        self.sees(reason, within="label:has([aria-invalid])")
        expect(self.field(label)).to_have_value(typed)

    def download(self, name):
        with self.page.expect_download() as download:
            self.follow(name)
        return download.value.path()

    def examine(self, name, text):
        """Checks that the page has `text`, is accessible, and has no markup from its data."""
        self.sees(text)
        self.page.wait_for_load_state()
        assert self.page.locator("main script, main img").count() == 0, name
        assert violations(self.page) == [], name
        assert not is_too_wide(self.page), name
        if self.look:
            self.screenshot(f"office-{self.look}-{name}")
