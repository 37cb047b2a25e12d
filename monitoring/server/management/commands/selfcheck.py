"""`manage.py selfcheck` runs workloads on the cluster, and checks that their history is strictly serializable."""

from __future__ import annotations

from typing import Any
from uuid import uuid4

from django.core.management.base import BaseCommand, CommandError, CommandParser
from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

from monitoring.checks.states import HealthState
from monitoring.selfcheck.results import SavedRun, run_and_save
from monitoring.selfcheck.run import WORKLOADS, SelfCheckOptions, WorkloadResult, worst_state
from monitoring.server import store
from monitoring.server.management.output import as_file
from txstore.config.data_dir import UP
from txstore.errors import StoreError

COLOURS = {HealthState.OK: "green", HealthState.FAIL: "red"}
INTERRUPTED = 130


class Command(BaseCommand):
    """Runs one self-check (monitoring/selfcheck/), stores it like a scheduled one, and prints its results."""

    help = (
        "Run workloads in scratch tables (txstore_selfcheck_…) of the running cluster, and check that their history"
        " is strictly serializable. The exit status is 0 if it is, 1 if there are anomalies, and 2 if the check"
        " was inconclusive. The admin shows the verdicts."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        options = SelfCheckOptions()
        parser.add_argument("--seconds", type=float, default=options.seconds, help="how long the load runs (10)")
        parser.add_argument("--clients", type=int, default=options.clients, help="threads of each workload (3)")
        parser.add_argument("--workloads", default=",".join(WORKLOADS), help=f"some of {','.join(WORKLOADS)}")

    def handle(self, *, seconds: float, clients: int, workloads: str, **_: Any) -> None:
        self.stdout.ending = ""  # rich ends its lines itself
        console = Console(file=as_file(self.stdout))
        try:
            options = SelfCheckOptions(seconds, clients, workloads.split(","))
            # Without a cluster, fail here instead of storing a run that could not be made.
            store.cluster().status(wide=False, timeout=5.0)
            saved = self._run(options, console)
        except ValueError as error:
            raise CommandError(f"{error}. Nothing was done.", returncode=2) from error
        except StoreError as error:
            message = f"No cluster answers: {error}. Nothing was done; start it with `{UP}`."
            raise CommandError(message, returncode=2) from error
        except KeyboardInterrupt:
            raise CommandError("Stopped; nothing was judged.", returncode=INTERRUPTED) from None
        self._print_results(saved.results, console)

    def _run(self, options: SelfCheckOptions, console: Console) -> SavedRun:
        columns = TextColumn("{task.description}"), BarColumn(), TimeRemainingColumn()
        with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as progress:
            bar = progress.add_task("making tables", total=options.seconds)

            def on_progress(done_s: float, txn_count: int) -> None:
                is_over = done_s >= options.seconds
                message = "reading and judging" if is_over else f"{txn_count:,} transactions"
                progress.update(bar, completed=min(done_s, options.seconds), description=message)

            return run_and_save(store.cluster, options, f"command {uuid4()}", on_progress)

    def _print_results(self, results: list[WorkloadResult], console: Console) -> None:
        """Prints the results and their anomalies. Raises CommandError unless every workload is `ok`."""
        table = Table("workload", "state", "verdict", "happened", "did not", "unknown")
        for result in results:
            counts = map(str, (result.happened, result.did_not_happen, result.unknown))
            colour = COLOURS.get(result.state, "yellow")
            table.add_row(result.workload, f"[{colour}]{result.state}", escape(result.message), *counts)
        console.print(table)
        for result in results:
            for anomaly in result.anomalies:
                console.print(f"\n{result.workload}: {anomaly}", markup=False, highlight=False, soft_wrap=True)
        state = worst_state(results)
        if state != HealthState.OK:
            message = (
                "The clients' history is not strictly serializable."
                if state == HealthState.FAIL
                else "The check was inconclusive."
            )
            raise CommandError(message, returncode=1 if state == HealthState.FAIL else 2)
        console.print("The clients' history is strictly serializable.")
