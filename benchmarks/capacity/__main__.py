"""Prints the work of the busiest node as Markdown tables (docs/explanation/benchmarks.md#capacity)."""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from statistics import mean

from benchmarks.capacity import real, simulated
from benchmarks.capacity.workloads import WORKLOADS


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.capacity", description=__doc__)
    parser.add_argument("--real", type=int, nargs="*", default=[3, 6, 9], help="the numbers of real nodes")
    parser.add_argument("--simulated", type=int, nargs="*", default=[3, 6, 9, 15, 25, 50], help="and simulated ones")
    parser.add_argument("--workloads", nargs="+", choices=list(WORKLOADS), default=list(WORKLOADS))
    parser.add_argument("--seconds", type=float, default=5, help="of each real measurement")
    parser.add_argument("--clients", type=int, default=16, help="for each real node")
    parser.add_argument("--transactions", type=int, default=3_000, help="of each simulated measurement")
    options = parser.parse_args()
    if options.real:
        _print_cpu(options.real, options.workloads, options.clients, options.seconds)
    if options.simulated:
        _print_messages(options.simulated, options.workloads, options.transactions)


def _print_cpu(sizes: list[int], workloads: list[str], clients: int, seconds: float) -> None:
    runs = [list(real.measure(nodes, workloads, clients * nodes, seconds)) for nodes in sizes]
    code = "compiled" if runs[0][0].is_compiled else "interpreted"
    print(f"Microseconds of CPU time for each transaction ({code}, {clients} clients a node, {seconds:g} s):")
    _print_header(sizes[0], "transactions a second", "failures")
    for costs in zip(*runs, strict=True):
        for cost in costs:
            summary = _summary(cost.cpu_us, costs[0].cpu_us, digits=0)
            _print_row([cost.workload, *summary, f"{cost.per_second:,.0f}", str(cost.failures)])
    print(flush=True)


def _print_messages(sizes: list[int], workloads: list[str], count: int) -> None:
    runs = [list(simulated.measure(nodes, workloads, count)) for nodes in sizes]
    print(f"Messages for each transaction ({simulated.CLIENTS_PER_NODE} clients a node, {count:,} transactions):")
    _print_header(sizes[0], "most frequent at the busiest node")
    for costs in zip(*runs, strict=True):
        for cost in costs:
            kinds = ", ".join(f"`{kind}` {each:.2f}" for kind, each in list(cost.kinds.items())[:2])
            _print_row([cost.workload, *_summary(cost.messages, costs[0].messages, digits=2), kinds])


def _summary(by_node: dict[int, float], baseline: dict[int, float], digits: int) -> list[str]:
    node, most = max(by_node.items(), key=lambda item: item[1])
    ratio = most / max(baseline.values())
    return [str(len(by_node)), f"{most:,.{digits}f} (n{node})", f"{ratio:.2f}", f"{mean(by_node.values()):,.{digits}f}"]


def _print_header(baseline: int, *more: str) -> None:
    columns = ["workload", "nodes", "busiest node", f"against {baseline} nodes", "average node", *more]
    print()
    _print_row(columns)
    print("|---" * len(columns) + "|")


def _print_row(cells: Iterable[str]) -> None:
    print(f"| {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
