"""Serves the documentation at `/docs/` without a log-in. An error's `type` links to `/docs/errors#CODE`.

Links and anchors work as they do on GitHub. *Invariant*: only files inside `docs/` are served.
"""

from __future__ import annotations

import posixpath
import re
from itertools import groupby, pairwise
from typing import NamedTuple

from django.http import FileResponse, Http404, HttpRequest, HttpResponse
from django.views.decorators.http import require_safe
from markdown_it import MarkdownIt
from markdown_it.token import Token

from monitoring.views import whole
from txstore.once import once
from txstore.server.config.home import DOCS

ROOT = "/docs/"
SHOWN = ".md"
SENT = {".png": "image/png", ".py": "text/plain; charset=utf-8"}
MARKDOWN = MarkdownIt("commonmark", {"html": False}).enable("table")


class Heading(NamedTuple):
    level: int
    anchor: str
    words: str


class Page(NamedTuple):
    headings: list[Heading]
    html: str


@require_safe
def index(request: HttpRequest) -> HttpResponse:
    """Lists the titles of all pages, grouped by folder."""
    pages = [name for name, file in files().items() if file.endswith(SHOWN)]
    folders = [
        {"name": folder.capitalize(), "pages": [(ROOT + name, _title(name + SHOWN)) for name in inside]}
        for folder, inside in groupby(pages, lambda name: name.partition("/")[0] if "/" in name else "")
    ]
    return whole(request, "txstore/docs", "Documentation", {"folders": folders})


@require_safe
def page(request: HttpRequest, name: str) -> HttpResponse | FileResponse:
    file = files().get(name)
    if file is None:
        raise Http404
    if not file.endswith(SHOWN):
        return FileResponse((DOCS / file).open("rb"), content_type=SENT[posixpath.splitext(file)[1]])
    found = read(file)
    parts = [heading for heading in found.headings if heading.level == 2]
    return whole(request, "txstore/docs_page", _title(file), {"html": found.html, "parts": parts})


@once
def files() -> dict[str, str]:
    """Maps each path below `/docs/` to its file in `docs/`, in the order of the index."""
    found = [path.relative_to(DOCS).as_posix() for path in DOCS.rglob("*.*")]
    return {file.removesuffix(SHOWN): file for file in sorted(found, key=_sort_key) if file.endswith((SHOWN, *SENT))}


def _sort_key(file: str) -> tuple[str, int, str]:
    """Returns a sort key that puts top-level files first, and orders numbered files by value."""
    folder, _, name = file.rpartition("/")
    number = re.match(r"\d+", name)
    return folder, int(number[0]) if number else 0, name


@once
def _title(file: str) -> str:
    """Parses only the first heading, because rendering all pages would delay other requests for 0.3 s."""
    line = next(line for line in (DOCS / file).read_text().splitlines() if line.startswith("# "))
    return "".join(part.content for part in MARKDOWN.parse(line)[1].children or [])


@once
def read(file: str) -> Page:
    """Renders one file of `docs/`."""
    tokens = MARKDOWN.parse((DOCS / file).read_text())
    headings: list[Heading] = []
    for opening, inline in pairwise(tokens):
        if opening.type == "heading_open":
            words = "".join(part.content for part in inline.children or [])
            headings.append(Heading(int(opening.tag[1:]), _anchor(words, headings), words))
            opening.attrSet("id", headings[-1].anchor)
        for part in inline.children or []:
            _rewrite_link(part, file)
    return Page(headings, MARKDOWN.renderer.render(tokens, MARKDOWN.options, {}))


def _anchor(words: str, before: list[Heading]) -> str:
    """Returns a heading's anchor as GitHub makes it. A repeated heading gets a number."""
    anchor = first = re.sub(r"[^\w\- ]", "", words.lower()).replace(" ", "-")
    taken, number = {heading.anchor for heading in before}, 0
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
        named = posixpath.normpath(posixpath.join(posixpath.dirname(file), path)).removesuffix(SHOWN)
        if named in files():
            part.attrSet(name, ROOT + named + mark + anchor)
        else:
            del part.attrs[name]
