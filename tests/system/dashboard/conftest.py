"""A browser, clusters, and people who have signed in, directly or through nginx."""

import shutil
import urllib.parse

import pytest
from cluster import PATIENCE_S, ROOT, Cluster
from playwright.sync_api import expect, sync_playwright
from proxy import Proxy

SCREENSHOTS = ROOT / "target" / "dashboard"
# Chromium then connects only to what a page names.
QUIET = ["--disable-background-networking", "--disable-component-update", "--disable-sync"]

expect.set_options(timeout=PATIENCE_S * 1000)


class Person:
    """A browser that has signed in at a node. It notes console messages and foreign requests."""

    START_PAGE = "Overview"

    def __init__(self, browser, node, holder, proxy, link=None, **options):
        self.proxy = proxy
        self.context = browser.new_context(**options)
        self.context.set_default_timeout(PATIENCE_S * 1000)
        self.link = link or node.link(holder, url=proxy and proxy.url)
        self.origin = self.link.split("/sign-in")[0]
        self.messages, self.foreign = [], []
        self.context.on("console", lambda message: self.messages.append(message.text))
        self.context.on("weberror", lambda error: self.messages.append(str(error.error)))
        self.context.on("request", self.note_request)
        self.page = self.context.new_page()
        self.page.goto(self.link)
        self.press("Sign in")
        expect(self.page.get_by_role("heading", name=self.START_PAGE)).to_be_visible()

    def note_request(self, request):
        if not request.url.startswith(self.origin + "/"):
            self.foreign.append(request.url)

    def open(self, path, **fields):
        query = "?" + urllib.parse.urlencode(fields) if fields else ""
        return self.page.goto(self.origin + path + query)

    def go_to(self, title):
        self.page.get_by_role("navigation").get_by_role("link", name=title, exact=True).click()

    def follow(self, name):
        self.page.get_by_role("main").get_by_role("link", name=name).first.click()

    def press(self, name):
        self.page.get_by_role("button", name=name).click()

    def sees(self, text, within="#live"):
        expect(self.page.locator(within)).to_contain_text(text)

    def sees_no(self, text, within="#live"):
        expect(self.page.locator(within)).not_to_contain_text(text)

    def confirm(self, change, reason, typed=None):
        """Fills in the preview of a change, and makes the change."""
        self.sees("What it will do")
        self.page.get_by_label("Reason").fill(reason)
        if typed:
            self.page.get_by_label("to confirm").fill(typed)
        self.press(change)
        self.sees(f"Done: {change}", within="#done")

    def sees_all_well(self):
        self.go_to("Overview")
        self.sees("Nothing needs you.")
        expect(self.page.locator("#health.good")).to_be_visible()

    def screenshot(self, name):
        self.page.screenshot(path=SCREENSHOTS / f"{name}.png", full_page=True)


@pytest.fixture(scope="session")
def browser():
    program = shutil.which("chromium") or shutil.which("chromium-browser")
    assert program, "chromium is not on the PATH: run `scripts/setup system-test`"
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=program, args=QUIET)


@pytest.fixture(params=["direct", pytest.param("nginx", marks=pytest.mark.full)])
def route(request):
    """How the browser reaches a node. Each test runs both ways, unless it names one."""
    return request.param


@pytest.fixture
def sign_in(browser, route):
    people, proxies = [], {}

    def sign_in(node, holder="admin", **options):
        if route == "nginx" and node not in proxies:
            proxies[node] = Proxy(node)
            proxies[node].start()
        people.append(Person(browser, node, holder, proxies.get(node), **options))
        return people[-1]

    yield sign_in
    for person in people:
        person.context.close()
    for proxy in proxies.values():
        proxy.stop()


@pytest.fixture
def form_cluster(tmp_path):
    clusters = []

    def form_cluster(size):
        clusters.append(Cluster(tmp_path, size))
        clusters[-1].form()
        return clusters[-1]

    yield form_cluster
    for cluster in clusters:
        cluster.end()


@pytest.fixture
def one_node(form_cluster):
    cluster = form_cluster(1)
    cluster.install()
    return cluster


@pytest.fixture
def three_sites(form_cluster):
    cluster = form_cluster(3)
    cluster.install()
    return cluster
