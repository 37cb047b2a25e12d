"""Serves the plain pages of the documentation at `/docs/`, without a log-in.

Errors and alerts link there, as in `/docs/errors#CODE`, so every installation must have them without building the site.
Links and anchors work as they do on GitHub.

*Invariant*: only files inside `docs/` are served, because an address is looked up in `files()` and never opened itself.
"""

import posixpath
import re
from itertools import pairwise
from typing import NamedTuple

from django.http import FileResponse, Http404, HttpRequest, HttpResponse
from django.views.decorators.http import require_safe
from markdown_it import MarkdownIt
from markdown_it.token import Token

from monitoring.pages.views import render_page
from txstore.config.data_dir import DOCS
from txstore.once import once

ROOT = "/docs/"
PAGE_SUFFIX = ".md"
INDEX = "README"
SECTIONS = ("tutorials", "how-to", "reference", "explanation")
MEDIA_TYPES = {".png": "image/png", ".py": "text/plain; charset=utf-8"}
MARKDOWN = MarkdownIt("commonmark", {"html": False}).enable("table")
COMMENT = re.compile(r"^<!--.*-->$", re.MULTILINE)  # Without HTML, the parser would show these lines as text.


class Heading(NamedTuple):
    """Describes one heading of a page. `level` is 1 for the title."""

    level: int
    anchor: str
    title: str


class RenderedPage(NamedTuple):
    """Holds the HTML of a page, and its headings in their order."""

    headings: list[Heading]
    html: str


@require_safe
def page(request: HttpRequest, name: str = INDEX) -> HttpResponse | FileResponse:
    """Returns a page, a picture or an example. The address may leave out a page's section, so that links in errors and
    alerts survive a move of the page.
    """
    names = (name, *(f"{section}/{name}" for section in SECTIONS))
    file = next((files()[candidate] for candidate in names if candidate in files()), None)
    if file is None:
        raise Http404
    if not file.endswith(PAGE_SUFFIX):
        return FileResponse((DOCS / file).open("rb"), content_type=MEDIA_TYPES[posixpath.splitext(file)[1]])
    rendered = read(file)
    parts = [heading for heading in rendered.headings if heading.level == 2]
    return render_page(
        request, "txstore/docs_page", rendered.headings[0].title, {"html": rendered.html, "parts": parts}
    )


@once
def files() -> dict[str, str]:
    """Maps each address below `/docs/` to its file in `docs/`, such as "reference/errors" to "reference/errors.md"."""
    paths = [path.relative_to(DOCS).as_posix() for path in DOCS.rglob("*.*")]
    return {file.removesuffix(PAGE_SUFFIX): file for file in paths if file.endswith((PAGE_SUFFIX, *MEDIA_TYPES))}


@once
def read(file: str) -> RenderedPage:
    """Renders one file of `docs/`."""
    tokens = MARKDOWN.parse(COMMENT.sub("", (DOCS / file).read_text()))
    headings: list[Heading] = []
    for opening, inline in pairwise(tokens):
        if opening.type == "heading_open":
            title = "".join(part.content for part in inline.children or [])
            headings.append(Heading(int(opening.tag[1:]), _anchor(title, headings), title))
            opening.attrSet("id", headings[-1].anchor)
        for part in inline.children or []:
            _rewrite_link(part, file)
    return RenderedPage(headings, MARKDOWN.renderer.render(tokens, MARKDOWN.options, {}))


def _anchor(title: str, before: list[Heading]) -> str:
    """Returns a heading's anchor as GitHub makes it. A repeated heading gets a number."""
    anchor = first = re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")
    taken = {heading.anchor for heading in before}
    number = 0
    while anchor in taken:
        number += 1
        anchor = f"{first}-{number}"
    return anchor


def _rewrite_link(part: Token, file: str) -> None:
    """Points a link or an image of `file` to its address here. It removes links to files that are not served."""
    for name in ("href", "src"):
        path, mark, anchor = str(part.attrGet(name) or "").partition("#")
        if not path or "://" in path:
            continue
        target = posixpath.normpath(posixpath.join(posixpath.dirname(file), path)).removesuffix(PAGE_SUFFIX)
        if target in files():
            part.attrSet(name, ROOT + target + mark + anchor)
        else:
            del part.attrs[name]
