"""`manage.py baselines` measures the learned baselines on the recorded history (docs/how-to/observability.md)."""

from collections import defaultdict
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import DatabaseError
from django.utils import timezone
from rich.console import Console

from monitoring.history import backtest, series, store
from monitoring.history.backtest import DOUBLED_MINUTES, Score
from monitoring.history.baseline import DAY
from monitoring.server.management.output import as_file


class Command(BaseCommand):
    """Replays the last two weeks of the metric history against the baselines, and prints a score for each chart."""

    help = "Replay the kept history: count the baselines' alarms, and see how soon they notice a doubled value."
    requires_system_checks: list[str] = []

    def handle(self, **_: Any) -> None:
        # All times here are minutes since 1970.
        now = int(timezone.now().timestamp()) // store.MINUTE
        try:
            minutes = store.minutes(range(now - 14 * DAY, now))
        except DatabaseError as error:
            raise CommandError(f"The history cannot be read: {error}. Has this data directory been started?") from error
        if len(minutes) < 3 * DAY:
            raise CommandError(f"This needs three days of history, and there are {len(minutes) / DAY:.1f}.")
        # A baseline looks back one, two and seven days. So the first week is only for learning, if that leaves a day to
        # evaluate, and otherwise the first two days are.
        learning_days = 7 if len(minutes) >= 8 * DAY else 2
        evaluated = range(min(minutes) + learning_days * DAY, max(minutes) + 1)
        scores = defaultdict[str, Score](Score)
        for name in series.names_in(minutes.values()):
            if (chart := series.chart_of(name)).min_change:
                values = series.column(name, minutes)
                trials = evaluated[::DOUBLED_MINUTES]
                scores[chart.title] += backtest.score(values, evaluated, chart.min_change, trials=trials)
        self.stdout.write(f"The first {learning_days} days are for learning. Real incidents count as alarms, too.")
        Console(file=as_file(self.stdout), width=110).print(backtest.table(scores))
