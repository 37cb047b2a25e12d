"""Drives Debian's Chromium through the admin with Playwright.

A window records console errors and requests to other hosts, and can check the layout. With SCREENSHOTS=1 in the
environment, it saves pictures in the project's `screenshots/` for people to review.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence

from playwright.sync_api import Browser, ConsoleMessage, Page, Request, expect, sync_playwright

from tests.support.cluster import ROOT
from tests.support.waiting import TIMEOUT_MS

CHROMIUM = "/usr/bin/chromium-headless-shell"  # the full browser would also draw its own window
ARGUMENTS = [
    "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync",
]  # fmt: skip
MAX_HEIGHT_PX = 6_000
SCREENSHOTS = ROOT / "screenshots"
LOCAL_SCHEMES = ("data:", "blob:", "about:")
WIDTHS = (1440, 390)
THEMES = ("light", "dark")
TOGGLE_THEME = """() => {
    document.documentElement.classList.toggle('dark');
    document.getAnimations().filter(each => each instanceof CSSTransition).forEach(each => each.finish());
}"""
IS_DARK = """() => {
    const pen = document.createElement('canvas').getContext('2d');
    pen.fillStyle = getComputedStyle(document.querySelector('h1')).color;
    pen.fillRect(0, 0, 1, 1);
    return pen.getImageData(0, 0, 1, 1).data[1] > 128;
}"""

expect.set_options(timeout=TIMEOUT_MS)


class Window:
    """Opens the web server at `address` in a window of `width` x 900, with the theme "light" or "dark"."""

    def __init__(self, browser: Browser, address: str, width: int, theme: str, scheme: str = "http") -> None:
        self.width = width
        self.theme = theme
        self.errors: list[str] = []
        self.external_urls: list[str] = []
        self._origin = f"{scheme}://{address}"
        self.context = browser.new_context(
            base_url=self._origin,
            ignore_https_errors=True,
            viewport={"width": width, "height": 900},
            color_scheme="dark" if theme == "dark" else "light",
        )
        self.context.set_default_timeout(TIMEOUT_MS)
        self.page: Page = self.context.new_page()
        self.page.on("console", self._on_console)
        self.page.on("pageerror", lambda error: self.errors.append(str(error)))
        self.page.on("request", self._on_request)

    def log_in(self, password: str) -> None:
        """Logs in as admin, starting from the site's root."""
        self.page.goto("/")
        self.page.fill("#id_username", "admin")
        self.page.fill("#id_password", password)
        self.page.click("#login-form [type=submit]")
        self.page.wait_for_url("**/admin/cluster/")

    def open(self, path: str) -> None:
        response = self.page.goto(path, wait_until="load")
        assert response is not None
        assert response.status == 200, f"{path}: {response.status}"

    def overflow(self) -> int:
        """Returns by how many pixels the page is wider than the window."""
        return int(self.page.evaluate("Math.max(0, document.documentElement.scrollWidth - window.innerWidth)"))

    def empty_boxes(self) -> list[str]:
        """Returns the cards that contain no text."""
        script = "[...document.querySelectorAll('.tx-card')].filter(c => !c.innerText.trim()).map(c => c.outerHTML)"
        found: list[str] = self.page.evaluate(script)
        return found

    def detached_values(self) -> list[str]:
        """Returns the facts whose value is too far from its label to read easily."""
        script = """() => [...document.querySelectorAll('.tx-facts > div')].filter(row => {
            const [name, value] = [...row.children].map(cell => {
                const range = document.createRange();
                range.selectNodeContents(cell);
                return range.getBoundingClientRect();
            });
            return value.left - name.right > 400;
        }).map(row => row.innerText)"""
        found: list[str] = self.page.evaluate(script)
        return found

    def clipped_texts(self) -> list[str]:
        """Returns the titles and list cells whose text is clipped."""
        script = """() => [...document.querySelectorAll('#result_list td, #header-inner h1 *')].filter(
            cell => cell.scrollHeight > cell.clientHeight + 1 || cell.scrollWidth > cell.clientWidth + 1
        ).map(cell => cell.innerText)"""
        found: list[str] = self.page.evaluate(script)
        return found

    def screenshot(self, name: str) -> None:
        """Saves the page as `screenshots/NAME-WIDTH-THEME.png`; of one higher than MAX_HEIGHT_PX, what is in view."""
        if not os.environ.get("SCREENSHOTS"):
            return
        SCREENSHOTS.mkdir(exist_ok=True)
        path = SCREENSHOTS / f"{name}-{self.width}-{self.theme}.png"
        # Chromium would paint all of a page for a clipped picture, which takes 20 s for the longest guide.
        is_short = self.page.evaluate("document.documentElement.scrollHeight") <= MAX_HEIGHT_PX
        self.page.screenshot(path=path, full_page=is_short)

    def themes(self) -> Iterator[str]:
        """Shows the open page in each theme, and then as before. The page must have begun in the window's theme."""
        before = self.theme
        assert self.page.evaluate(IS_DARK) == (before == "dark"), self.page.url
        yield before
        (self.theme,) = set(THEMES) - {before}
        self.page.evaluate(TOGGLE_THEME)
        yield self.theme
        self.theme = before
        self.page.evaluate(TOGGLE_THEME)

    def check_layout(self, name: str, widths: Sequence[int] = WIDTHS) -> None:
        """Checks the layout of the open page at each width and in each theme, and saves a picture of each."""
        before = self.width
        for self.width in widths:
            self.page.set_viewport_size({"width": self.width, "height": 900})
            for _ in self.themes():
                assert (self.overflow(), self.empty_boxes(), self.detached_values()) == (0, [], []), name
                self.screenshot(name)
        self.width = before
        self.page.set_viewport_size({"width": before, "height": 900})

    def _on_console(self, message: ConsoleMessage) -> None:
        if message.type in ("error", "warning"):
            self.errors.append(f"{self.page.url}: {message.text}")

    def _on_request(self, request: Request) -> None:
        if not request.url.startswith((f"{self._origin}/", *LOCAL_SCHEMES)):
            self.external_urls.append(request.url)


@contextlib.contextmanager
def chromium() -> Iterator[Browser]:
    """Yields a headless browser."""
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=ARGUMENTS)
        try:
            yield browser
        finally:
            browser.close()
