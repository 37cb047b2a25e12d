"""`make reference` rewrites the parts of docs/reference/ that come from the code.

A page marks such a part with the line `<!-- generated NAME -->`. The paragraph, list or table below that line is
replaced by the block of that name in `blocks`.
"""

import argparse
import inspect
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import django
from django.core.management import get_commands, load_command_class

from monitoring.checks.base import Check
from monitoring.checks.rules import ADVICE, CHECKS, TITLES
from nodes.constants import Constants
from nodes.core import trace_events
from nodes.metrics.definitions import SECTIONS, MetricSource
from txstore import errors
from txstore.__main__ import PACKAGES
from txstore.client import Cluster, Transaction
from txstore.config.environment import WebLimits
from txstore.problems import PROBLEM_TYPES

REFERENCE = Path(__file__).resolve().parent / "reference"
MARKED_BLOCK = re.compile(r"^(<!-- generated (\w+) -->\n\n)(?:.+\n)+", re.MULTILINE)


def pages() -> dict[Path, str]:
    """Returns the text that each page should have. Django must be set up."""
    texts = {name: "".join(f"{line}\n" for line in lines) for name, lines in blocks().items()}
    return {
        page: MARKED_BLOCK.sub(lambda mark: mark[1] + texts[mark[2]], page.read_text())
        for page in sorted(REFERENCE.glob("*.md"))
    }


def blocks() -> dict[str, Iterable[str]]:
    """Returns the lines of each block, by its name."""
    return {
        "cluster_calls": _calls(Cluster),
        "transaction_calls": _calls(Transaction),
        "endpoints": _endpoints(),
        "errors": _errors(),
        "commands": _commands(),
        "constants": (f"- `{name}` ({default:,}): {text}." for name, default, text in _settings(Constants())),
        "web_limits": (
            f"- `TXSTORE_WEB_{name.upper()}` ({default}): {text}." for name, default, text in _settings(WebLimits())
        ),
        "node_metrics": _metrics(MetricSource.NODE),
        "web_metrics": _metrics(MetricSource.WEB),
        "steps": _steps(),
        **{name: _check(name) for name in TITLES},
    }


def _first_sentence(text: str) -> str:
    return " ".join(text.split()).partition(". ")[0].removesuffix(".") + "."


def _calls(client: type) -> Iterator[str]:
    """Lists the public methods, with their signatures but without the types."""
    for name, method in inspect.getmembers(client, inspect.isroutine):
        if name.startswith("_"):
            continue
        parameters = inspect.signature(method).parameters.values()
        bare = [each.replace(annotation=each.empty) for each in parameters if each.name != "self"]
        # A default such as `LoadOptions()` would show all its fields.
        signature = re.sub(r"(=\w+)\(.*?\)", r"\1()", str(inspect.Signature(bare)))
        yield f"- `{name}{signature}`: {_first_sentence(inspect.getdoc(method) or '')}"


def _endpoints() -> Iterator[str]:
    from monitoring.server.api.openapi import document  # It imports models, so it needs Django to be set up.

    for path, operations in document()["paths"].items():
        for method, operation in operations.items():
            yield f"- `{method.upper()} {path.removeprefix('/api/v1/')}`: {operation['summary'].removesuffix('.')}"


def _errors() -> Iterator[str]:
    classes = inspect.getmembers(errors, inspect.isclass)
    names = {error.code: f"`{name}`" for name, error in classes if issubclass(error, errors.StoreError)}
    yield "| code | HTTP | class |"
    yield "|---|---|---|"
    for code, problem in PROBLEM_TYPES.items():
        yield f"| [{code}](#{code}) | {problem.status} | {names.get(code, '')} |"


def _commands() -> Iterator[str]:
    """Lists the commands of `txstore help`, each with its subcommands."""
    for name, app in sorted(get_commands().items()):
        if app.partition(".")[0] not in PACKAGES:
            continue
        command = load_command_class(app, name)
        yield f"- `{name}`: {_first_sentence(command.help)}"
        # argparse has no public way to list subcommands.
        for action in command.create_parser("txstore", name)._actions:
            if isinstance(action, argparse._SubParsersAction):
                for choice in action._choices_actions:
                    yield f"- `{name} {choice.dest}`: {_first_sentence(choice.help or '')}"


def _settings(defaults: object) -> Iterator[tuple[str, int, str]]:
    """Yields each field's name, its default, and the comment at the end of its line, which it must have."""
    owner = type(defaults)
    comments = dict(re.findall(r"^    (\w+): .*  # (.+)$", inspect.getsource(owner), re.MULTILINE))
    for name in inspect.get_annotations(owner):
        yield name, getattr(defaults, name), comments[name]


def _metrics(source: MetricSource) -> Iterator[str]:
    for metrics in SECTIONS.values():
        for metric in metrics:
            if metric.source == source:
                labels = f"{{{','.join(metric.labels)}}}" if metric.labels else ""
                emphasis = "**" if metric.is_essential else ""
                yield f"- {emphasis}`{metric.name}{labels}`{emphasis} ({metric.kind}): {metric.help}"


def _steps() -> Iterator[str]:
    for step, details in trace_events.DETAILS.items():
        yield f"- `{step}` ({', '.join(details)})" if details else f"- `{step}`"


def _check(name: str) -> Iterator[str]:
    """Gives a check's advice and its thresholds. It leaves out `patience` if that is the usual one."""
    yield f"What to do: {ADVICE[name]}"
    thresholds = CHECKS[name]().thresholds() if name in CHECKS else {}
    if own := [f"`{key}={value:g}`" for key, value in thresholds.items() if getattr(Check, key, None) != value]:
        yield f"Defaults: {', '.join(own)}."


if __name__ == "__main__":
    os.environ["DJANGO_SETTINGS_MODULE"] = "txstore.settings"
    django.setup()
    for page, text in pages().items():
        page.write_text(text)
