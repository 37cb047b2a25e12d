"""`python -m monitoring.export` rewrites the generated files of the repository."""

from __future__ import annotations

from pathlib import Path

from monitoring.checks.rules import CHECKS
from monitoring.export import grafana, prometheus

ROOT = Path(__file__).resolve().parents[2]
MARK = "`python -m monitoring.export` generates the rest of this file.\n"


def files() -> dict[Path, str]:
    """Returns the text that each generated file should have.

    A dashboard is generated as a whole. In the other files, what stands above MARK is written by hand.
    """
    tails = {
        ROOT / "docker/prometheus/rules.yml": prometheus.rules(check() for check in CHECKS.values()),
        ROOT / "docker/alertmanager/alertmanager.yml": prometheus.inhibit_rules(),
    }
    texts = {path: path.read_text().partition(MARK)[0] + MARK + tail for path, tail in tails.items()}
    for title in grafana.DASHBOARDS:
        texts[ROOT / f"docker/grafana/dashboards/{grafana.slug(title)}.json"] = grafana.dashboard(title)
    return texts


if __name__ == "__main__":
    for path, text in files().items():
        path.write_text(text)
