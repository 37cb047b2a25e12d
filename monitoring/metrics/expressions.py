"""Expressions over metrics that txstore can evaluate itself and can also write as PromQL.

    slow = quantile(0.99, "txstore_journal_sync_duration_seconds", by="node") >= 0.25
    slow.promql               # for Prometheus
    slow.evaluate(windows)    # {"n2": 0.49}

The operators mean what they mean in PromQL: `>=` filters, `&` is `and`, and `|` is `or`.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from dataclasses import dataclass

from monitoring.metrics.window import Found, Window

LATEST = 0
"""As the length of a window, this means the time since the previous scrape."""

Windows = Callable[[float], Window]
"""Returns the window that ends now and has about that many seconds."""

Values = dict[str, float]
"""Maps each value of the label `by` to a number. Without `by`, the only key is ""."""


@dataclass(frozen=True)
class Expression:
    promql: str
    evaluate: Callable[[Windows], Values]

    def __add__(self, other: Expression) -> Expression:
        return self._join("+", other, operator.add)

    def __mul__(self, factor: float) -> Expression:
        return self._join("*", factor, operator.mul)

    def __truediv__(self, other: Expression) -> Expression:
        return self._join("/", other, lambda left, right: left / right if right else None)

    def __ge__(self, other: Expression | float) -> Expression:
        return self._join(">=", other, lambda left, right: left if left >= right else None)

    def __and__(self, other: Expression) -> Expression:
        return self._join("and", other, lambda left, _: left)

    def __or__(self, other: Expression) -> Expression:
        return Expression(f"({self.promql} or {other.promql})", lambda at: other.evaluate(at) | self.evaluate(at))

    def maximum(self) -> Expression:
        def evaluate(windows: Windows) -> Values:
            values = self.evaluate(windows)
            return {"": max(values.values())} if values else {}

        return Expression(f"max({self.promql})", evaluate)

    def _join(self, sign: str, other: Expression | float, join: Callable[[float, float], float | None]) -> Expression:
        def evaluate(windows: Windows) -> Values:
            left = self.evaluate(windows)
            right = other.evaluate(windows) if left and isinstance(other, Expression) else dict.fromkeys(left, other)
            joined = {key: join(left[key], right[key]) for key in left if key in right}
            return {key: value for key, value in joined.items() if value is not None}

        return Expression(
            f"({self.promql} {sign} {other.promql if isinstance(other, Expression) else other})", evaluate
        )


def gauge(name: str, by: str = "") -> Expression:
    """Returns the largest current value of a gauge."""
    return Expression(f"max{_by(by)}({name})", lambda at: _values(at(LATEST).values(name, [by])))


def increase(name: str, seconds: int, by: str = "") -> Expression:
    """Returns the growth of a counter in the last `seconds`."""
    promql = f"sum{_by(by)}(increase({name}[{seconds}s]))"
    return Expression(promql, lambda at: _values(at(seconds).increases(name, [by])))


def rate(name: str, seconds: int = LATEST, by: str = "", **where: str) -> Expression:
    """Returns the growth of a counter per second. `where` selects labels, as in Window."""
    promql = f"sum{_by(by)}({_rate(name, seconds, where)})"
    return Expression(promql, lambda at: _values(at(seconds).rates(name, [by], where)))


def quantile(share: float, name: str, by: str = "", **where: str) -> Expression:
    """Returns a quantile of what a histogram has observed since the previous scrape."""
    promql = f"histogram_quantile({share}, sum{_by(by, 'le')}({_rate(f'{name}_bucket', LATEST, where)}))"
    return Expression(promql, lambda at: _values(at(LATEST).quantiles(share, name, [by], where)))


def _rate(name: str, seconds: int, where: dict[str, str]) -> str:
    tests = [f'{label}!="{text[1:]}"' if text[0] == "!" else f'{label}="{text}"' for label, text in where.items()]
    series = f"{name}{{{', '.join(tests)}}}" if tests else name
    return f"irate({series}[1m])" if seconds == LATEST else f"rate({series}[{seconds}s])"


def _by(*labels: str) -> str:
    return f" by ({', '.join(filter(None, labels))}) " if any(labels) else ""


def _values(found: Found) -> Values:
    return {labels[0][1] if labels else "": value for labels, value in found.items()}
