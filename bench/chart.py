"""Draws README's chart from the benchmarks' tables in bench/README.md. A test fails if the chart is stale.

python bench/chart.py
"""

import re
from collections.abc import Iterator
from html import escape
from pathlib import Path

BENCH = Path(__file__).resolve().parent
CHART = BENCH.parent / "docs" / "chart.svg"
PANEL_WIDTH, PANEL_HEIGHT, LABEL_WIDTH, BAR_WIDTH, LINE_HEIGHT = 430, 150, 110, 240, 24
OURS, THEIRS, INK, PAPER = "#2a8c78", "#b9bcc2", "#1f2328", "#f7f6f2"

Bars = dict[str, float]


def rows(section: str) -> list[dict[str, str]]:
    """The first table of a section; each row has its cells by the column's title."""
    text = (BENCH / "README.md").read_text(encoding="utf-8").split(f"\n## {section}\n")[1]
    table = re.findall(r"(?m)(?:^\|.*\n)+", text)[0]
    head, _, *lines = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
    return [dict(zip(head, line, strict=True)) for line in lines]


def panels() -> Iterator[tuple[str, str, Bars]]:
    """The title, the unit and the bars of each panel."""
    large = {row["client"]: float(row["s"]) for row in rows("The largest model")}
    yield "A model of 16 GiB over 4 Gbit/s, in a cloud", "s", large
    fast = {row["contender"]: float(row["time"]) for row in rows("The fastest link")[:2]}
    yield "A GiB of weights, unlimited link, encrypted", "s", fast
    hub = {row["route"]: float(row["seconds to the last"]) for row in rows("Models from the Hub")}
    yield "8 machines load a model from the Hub", "s", hub
    swarm = {row["client"]: float(row["last s"]) for row in rows("Swarm on shaped links")}
    yield "8 machines pull a model from a ninth", "s", swarm
    (far,) = (row for row in rows("Long links") if "bf16" in row["case"])
    rivals = {name: float(seconds) for name, seconds in map(str.split, far["others, s"].split(", "))}
    yield "One machine pulls weights from another city", "s", rivals | {"megalfs": float(far["megalfs, s"])}
    step = rows("From a trainer")[0]
    sent = {"XOR and zstd": step["XOR, zstd -1"], "megalfs": step["trainer sends"]}
    yield (
        "A training step of a 269 MB model",
        "MB",
        {name: float(cell.split()[0]) for name, cell in sent.items()},
    )


def drawn(title: str, unit: str, bars: Bars) -> Iterator[str]:
    """The elements of one panel, with the longest bar first."""
    yield f'<text font-weight="bold">{escape(title)}</text>'
    for line, (name, value) in enumerate(sorted(bars.items(), key=lambda bar: -bar[1]), 1):
        y, width = line * LINE_HEIGHT + 4, round(BAR_WIDTH * value / max(bars.values()))
        colour = OURS if "megalfs" in name else THEIRS
        yield f'<text y="{y}">{escape(name)}</text>'
        yield f'<rect x="{LABEL_WIDTH}" y="{y - 14}" width="{width}" height="18" rx="2" fill="{colour}"/>'
        yield f'<text x="{LABEL_WIDTH + width + 6}" y="{y}">{value:.1f} {unit}</text>'


def chart() -> str:
    """The panels in two columns, as SVG."""
    height = (len(list(panels())) + 1) // 2 * (PANEL_HEIGHT - 10) + 20
    size = f'width="{2 * PANEL_WIDTH + 20}" height="{height}"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="14" fill="{INK}">'
    ]
    lines.append(f'<rect {size} rx="6" fill="{PAPER}"/>')
    for number, panel in enumerate(panels()):
        place = f"{20 + number % 2 * PANEL_WIDTH} {32 + number // 2 * (PANEL_HEIGHT - 10)}"
        lines += [f'<g transform="translate({place})">', *drawn(*panel), "</g>"]
    return "\n".join([*lines, "</svg>\n"])


if __name__ == "__main__":
    CHART.write_text(chart(), encoding="utf-8")
