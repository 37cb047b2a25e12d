"""The load of an event loop is measured over time windows."""

from __future__ import annotations

from nodes.runtime.load import HIGH, WINDOW_S, Load


class Meter:
    """A fake clock and a thread's CPU time."""

    def __init__(self) -> None:
        self.now = self.used = 0.0
        self.load = Load(lambda: self.now, lambda: self.used)

    def after(self, seconds: float, share: float) -> bool:
        self.now += seconds
        self.used += seconds * share
        return self.load.is_high()


def test_the_last_complete_window_decides_whether_the_load_is_high() -> None:
    meter = Meter()
    assert not meter.after(WINDOW_S / 2, 1.0)
    assert meter.after(WINDOW_S / 2, 1.0)
    assert meter.after(WINDOW_S / 2, 0.0)
    assert not meter.after(WINDOW_S / 2, 1.0)


def test_a_window_lasts_until_the_next_query() -> None:
    meter = Meter()
    assert not meter.after(10 * WINDOW_S, HIGH - 0.01)
    assert meter.after(10 * WINDOW_S, HIGH + 0.01)
