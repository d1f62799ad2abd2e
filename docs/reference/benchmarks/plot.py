#!/usr/bin/env python3
"""Plots recall against throughput from a report of `atoll bench --sweep --output REPORT`.

Draws one panel per search scenario and client count. Requires matplotlib.
"""

import argparse
import json
from collections import defaultdict

import matplotlib

matplotlib.use("svg")
import matplotlib.pyplot as plt
from matplotlib.ticker import LogLocator, NullFormatter, StrMethodFormatter

COLORS = {"atoll": "#0072b2", "baseline": "#d55e00"}
MAX_COLUMNS = 2


def group_results(report):
    """Returns the results that have both recall and throughput, by (scenario, clients)."""
    panels = defaultdict(list)
    for result in report["results"]:
        if result["recall"] and result["load"]:
            panels[result["scenario"], result["load"]["clients"]].append(result)
    return panels


def system_names(report):
    versions = (report["baseline"] or {}).get("versions", {})
    baseline = f"pgvector {versions.get('vector')} HNSW"
    if "citus" in versions:
        baseline = f"Citus {versions['citus'].split('-')[0]}, {baseline}"
    return {"atoll": "Atoll", "baseline": baseline}


def draw_panel(axes, results, names):
    for system, color in COLORS.items():
        points = [
            (result["recall"]["mean"], result["load"]["throughput"], result["setting"])
            for result in results
            if result["system"] == system
        ]
        if not points:
            continue
        curve = sorted(points, key=lambda point: (point[0], -point[1]))
        recalls, throughputs, _ = zip(*curve)
        axes.plot(recalls, throughputs, marker="o", markersize=4, color=color, label=names[system])
        # Labels would overlap near a recall of 1, so label only the defaults and the baseline's lowest setting.
        default = points[0]
        axes.plot(*default[:2], marker="o", markersize=9, fillstyle="none", color=color)
        offsets = {curve[0]: -13, default: 8} if system == "baseline" else {default: -14}
        for point, offset in offsets.items():
            axes.annotate(
                point[2], point[:2], xytext=(0, offset), textcoords="offset points",
                ha="center", fontsize=8, color=color,
            )
    axes.set_yscale("log")
    axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.yaxis.set_major_formatter(StrMethodFormatter("{x:,g}"))
    axes.yaxis.set_minor_formatter(NullFormatter())
    axes.margins(x=0.1, y=0.2)
    axes.locator_params(axis="x", nbins=6)
    axes.set_xlim(right=min(axes.get_xlim()[1], 1.01))
    axes.grid(alpha=0.3)
    axes.legend(fontsize=8)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("report", help="JSON report of atoll bench")
    parser.add_argument("output", help="SVG file to write")
    parser.add_argument("--title", help="title of the figure")
    args = parser.parse_args()

    with open(args.report, encoding="utf-8") as file:
        report = json.load(file)
    panels = group_results(report)
    if not panels:
        parser.error("the report has no results with both recall and throughput")

    # Text as text and fixed IDs keep the file small and reproducible.
    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "atoll"})
    columns = min(len(panels), MAX_COLUMNS)
    rows = -(-len(panels) // columns)
    figure = plt.figure(figsize=(5 * columns, 3.6 * rows), layout="constrained")
    for position, ((scenario, clients), results) in enumerate(panels.items(), start=1):
        axes = figure.add_subplot(rows, columns, position)
        draw_panel(axes, results, system_names(report))
        axes.set_title(f"{scenario}, {clients} clients")
        axes.set_xlabel(f"recall@{report['parameters']['k']}")
        axes.set_ylabel("searches per second")
    if args.title:
        figure.suptitle(args.title)
    figure.savefig(args.output, metadata={"Date": None})


if __name__ == "__main__":
    main()
