"""Behind nginx, a page is marked as stale in time whatever the proxy answers, and then recovers."""

import signal
import time

import pytest
from cluster import until
from playwright.sync_api import expect

full = pytest.mark.full
pytestmark = pytest.mark.parametrize("route", ["nginx"])

# The promised 5 s, and some time for a busy machine to run the browser.
STALE_WITHIN_S = 5 + 1.5
BUFFERED = """proxy_ignore_headers X-Accel-Buffering;
    proxy_buffer_size 1m; proxy_buffers 4 1m; proxy_busy_buffers_size 1m;"""
CACHED = """proxy_ignore_headers Cache-Control; proxy_cache pages; proxy_cache_key $uri;
    proxy_cache_valid 200 1h; if ($arg_once = "") { return 502; }"""
ANSWERS = {
    "error": "return 502;",
    "sign-in-prompt": "return 401;",
    "redirect": "return 302 /maintenance;",
    "own-page": """default_type text/html; return 200 '<p id="health">Maintenance</p>';""",
    "own-stream": r"default_type text/event-stream; return 200 'data: Maintenance\n\n';",
}


def sees_update(person):
    source = person.page.locator("#source")
    expect(source).not_to_have_text(source.inner_text())


def sees_stale_in_time(person):
    began = time.monotonic()
    person.page.locator("#stale.bad").wait_for(state="attached")
    assert time.monotonic() - began < STALE_WITHIN_S


def sees_recovery(person):
    expect(person.page.locator("#stale")).to_be_empty()
    sees_update(person)
    person.sees("Calls get licenses.", within="#health")


def record_stale_marks(person):
    """Returns a function that says whether the page was marked as stale since, however briefly."""
    person.page.evaluate("""() => new MutationObserver(() => { window.wasStale = true; })
        .observe(document.getElementById('stale'), { childList: true })""")
    return lambda: person.page.evaluate("window.wasStale === true")


def test_the_page_of_a_dead_node_is_marked_as_stale(one_node, sign_in):
    node = one_node.nodes[0]
    person = sign_in(node, "viewer")
    sees_update(person)
    node.kill()
    sees_stale_in_time(person)
    person.sees("This node does not answer", within="#stale")
    assert any('" 502 ' in request for request in person.proxy.requests())
    node.start()
    sees_recovery(person)


@full
@pytest.mark.parametrize("answer", ANSWERS)
def test_an_answer_of_the_proxy_itself_is_no_news(one_node, sign_in, answer):
    person = sign_in(one_node.nodes[0], "viewer")
    sees_update(person)
    person.proxy.start(ANSWERS[answer])
    sees_stale_in_time(person)
    person.sees_no("Maintenance")
    person.proxy.start()
    sees_recovery(person)


@full
def test_a_page_from_the_cache_of_the_proxy_is_no_news(one_node, sign_in):
    person = sign_in(one_node.nodes[0], "viewer")
    person.proxy.start(CACHED)
    with person.page.expect_response(lambda response: "once=" in response.url and response.ok):
        pass
    sees_stale_in_time(person)


@full
def test_a_node_that_hangs_is_marked_as_stale_until_it_continues(one_node, sign_in):
    node = one_node.nodes[0]
    person = sign_in(node, "viewer")
    sees_update(person)
    node.process.send_signal(signal.SIGSTOP)
    sees_stale_in_time(person)
    node.process.send_signal(signal.SIGCONT)
    sees_recovery(person)


@full
def test_a_page_polls_if_the_proxy_buffers_its_stream(one_node, sign_in):
    node = one_node.nodes[0]
    person = sign_in(node, "viewer")
    person.proxy.start(BUFFERED)
    person.open("/")
    was_stale = record_stale_marks(person)
    until("five polls", lambda: sum("once=" in line for line in person.proxy.requests()) >= 5)
    sees_update(person)
    assert not was_stale()
    node.kill()
    sees_stale_in_time(person)


@full
def test_a_page_that_polls_reloads_after_an_upgrade(one_node, sign_in):
    person = sign_in(one_node.nodes[0], "viewer")
    person.proxy.start(BUFFERED)
    person.open("/")
    # A page that has just loaded does not reload.
    person.page.evaluate("() => { performance.now = () => Infinity; }")
    with person.page.expect_event("load"):
        person.page.route(
            "**/live?*once=*",
            lambda route: route.continue_(url=route.request.url.replace("assets=", "assets=old")),
        )


@full
def test_a_slow_page_of_a_node_that_is_up_is_not_stale(one_node, sign_in):
    person = sign_in(one_node.nodes[0], "viewer")
    person.proxy.start(BUFFERED)
    # The browser holds the polls back, as if the node took long to render the page.
    person.page.route("**/live?*once=*", lambda _: None)
    person.open("/")
    was_stale = record_stale_marks(person)
    for _ in range(6):
        person.page.wait_for_event("response", lambda response: "ping=" in response.url)
    assert not was_stale()
