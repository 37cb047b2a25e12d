"""Plots series as SVG, with one panel per series over a common axis."""

from __future__ import annotations

from typing import NamedTuple
from xml.sax.saxutils import escape

WIDTH = 900
PANEL = 170
LEFT = 80
TOP = 40


class Series(NamedTuple):
    name: str
    x: list[float]
    y: list[float]


def plot(title: str, series: list[Series], x_name: str) -> str:
    """Returns a complete SVG document."""
    height = TOP + PANEL * len(series) + 20
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-family="sans-serif">',
        f'<rect width="{WIDTH}" height="{height}" fill="white"/>',
        f'<text x="{LEFT}" y="24" font-size="18">{escape(title)}</text>',
    ]
    for index, each in enumerate(series):
        parts += _panel(each, TOP + index * PANEL)
    parts.append(f'<text x="{WIDTH - 90}" y="{height - 8}" font-size="12">{escape(x_name)}</text></svg>')
    return "\n".join(parts) + "\n"


def _panel(series: Series, top: int) -> list[str]:
    inner = PANEL - 50
    span = WIDTH - LEFT - 20
    max_x = max(series.x, default=1.0) or 1.0
    max_y = max(series.y, default=1.0) or 1.0
    points = " ".join(
        f"{LEFT + span * x / max_x:.1f},{top + 20 + inner * (1 - y / max_y):.1f}"
        for x, y in zip(series.x, series.y, strict=True)
    )
    bottom = top + 20 + inner
    return [
        f'<text x="{LEFT}" y="{top + 12}" font-size="13">{escape(series.name)}</text>',
        f'<text x="8" y="{top + 30}" font-size="12">{max_y:.0f}</text>',
        f'<text x="8" y="{bottom}" font-size="12">0</text>',
        f'<text x="{LEFT + span - 30}" y="{bottom + 16}" font-size="12">{max_x:.0f}</text>',
        f'<path d="M{LEFT} {top + 20}V{bottom}H{LEFT + span}" fill="none" stroke="#999"/>',
        f'<polyline points="{points}" fill="none" stroke="#1f5fbf" stroke-width="1.5"/>',
    ]
