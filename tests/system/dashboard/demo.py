"""Runs `leasehold demo` for a browser. As a program, it takes the picture for the README."""

import contextlib
import pathlib
import re
import shutil
import subprocess
from collections.abc import Iterator

from playwright.sync_api import Page, expect, sync_playwright

ROOT = pathlib.Path(__file__).resolve().parents[3]
PICTURE = ROOT / "docs" / "images" / "failover.png"
PATIENCE_MS = 60_000


class Demo:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        assert process.stdin and process.stdout
        self.input, self.output = process.stdin, process.stdout
        self.url = self.wait_for("Watch it in your browser").split()[-1]

    def wait_for(self, text: str) -> str:
        """Returns the next line of the demo's output that contains the text."""
        for line in self.output:
            print(line, end="", flush=True)
            if text in line:
                return line
        raise RuntimeError(f"the demo ended before it printed {text!r}")

    def wait_for_console(self) -> None:
        self.wait_for("counts the calls")
        self.output.readline()

    def command(self, line: str) -> str:
        """Types a command, and returns the first line of the answer."""
        print(line, file=self.input, flush=True)
        return self.wait_for("")

    def sign_in(self, page: Page) -> None:
        page.goto(self.url)
        page.get_by_role("button", name="Sign in").click()
        expect(page.get_by_role("heading", name="Overview")).to_be_visible()


@contextlib.contextmanager
def running_demo(*arguments: str) -> Iterator[Demo]:
    command = [str(ROOT / "target" / "debug" / "leasehold"), "demo", *arguments]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    try:
        yield Demo(process)
    finally:
        process.terminate()
        process.communicate()


def take_picture() -> None:
    expect.set_options(timeout=PATIENCE_MS)
    chromium = shutil.which("chromium") or shutil.which("chromium-browser")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium, args=["--disable-lcd-text"])
        page = browser.new_page(viewport={"width": 1440, "height": 830})
        with running_demo("--manual", "--engines", "300") as demo:
            demo.wait_for_console()
            demo.sign_in(page)
            expect(page.locator("#health.good")).to_be_visible()
            expect(page.locator("#live")).to_contain_text(
                re.compile(r"Checkouts granted\s*[6-9]\d\d")
            )
            demo.command("kill central")
            expect(page.locator(".map .flow").first).to_be_attached()
            timeline = page.locator(".incident .timeline").first
            expect(timeline).to_contain_text(re.compile("activated.*declared down"))
            expect(page.locator(".map")).to_contain_text(re.compile(r"active for central\s*[1-9]"))
            page.screenshot(path=PICTURE)
            demo.command("status")
    print(f"{PICTURE.relative_to(ROOT)}: {PICTURE.stat().st_size // 1024} KiB")


if __name__ == "__main__":
    take_picture()
