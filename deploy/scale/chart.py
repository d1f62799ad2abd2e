"""Draws throughput against the number of workers, and time series, as SVG."""

WIDTH, HEIGHT = 320, 280
LEFT, RIGHT, TOP, BOTTOM = 55, 290, 40, 230
COLOR = "#0072b2"
SERIES_COLORS = [COLOR, "#d55e00", "#009e73", "#cc79a7"]


def draw(curves):
    """Returns one panel per curve. `curves` maps a title to (workers, throughput) pairs in order."""
    panels = [panel(title, points) for title, points in curves.items()]
    return document("Throughput against the number of workers. Dashed lines show linear scaling.", panels)


def draw_series(description, x_label, charts):
    """Returns one panel per chart. `charts` maps a title to named series, whose values are at x = 0, 1, 2…"""
    return document(description, [series_panel(title, x_label, series) for title, series in charts.items()])


def document(description, panels):
    panels = [f'<g transform="translate({position * WIDTH})">\n{body}\n</g>' for position, body in enumerate(panels)]
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH * len(panels)} {HEIGHT}" '
        'font-family="sans-serif" font-size="11" text-anchor="middle">',
        f"<title>{description}</title>",
        '<rect width="100%" height="100%" fill="white"/>',
        *panels,
        "</svg>\n",
    ])


def panel(title, points):
    (first_workers, first), max_workers = points[0], points[-1][0]
    linear = first * max_workers / first_workers
    highest = max(linear, *(throughput for _, throughput in points))

    x, y, parts = axes(title, "workers (dashed: linear scaling)", max_workers, highest)
    parts.append(f'<path d="M{LEFT} {BOTTOM}L{RIGHT} {y(linear)}" stroke="#888" stroke-dasharray="4"/>')
    line = " ".join(f"{x(workers)},{y(throughput)}" for workers, throughput in points)
    parts.append(f'<polyline points="{line}" fill="none" stroke="{COLOR}" stroke-width="2"/>')
    for workers, throughput in points:
        position = f'x="{x(workers)}" y="{y(throughput)}"'
        parts.append(f'<circle cx="{x(workers)}" cy="{y(throughput)}" r="3.5" fill="{COLOR}"/>')
        parts.append(f'<text {position} dy="-8" fill="{COLOR}">{throughput / first:.1f}&#215;</text>')
        parts.append(f'<text x="{x(workers)}" y="{BOTTOM + 16}">{workers}</text>')
    return "\n".join(parts)


def series_panel(title, x_label, series):
    last = max(map(len, series.values())) - 1
    highest = max(map(max, series.values()))

    x, y, parts = axes(title, x_label, last, highest)
    for index in range(0, last + 1, max(1, last // 10)):
        parts.append(f'<text x="{x(index)}" y="{BOTTOM + 16}">{index}</text>')

    for position, ((name, values), color) in enumerate(zip(series.items(), SERIES_COLORS)):
        line = " ".join(f"{x(index)},{y(value)}" for index, value in enumerate(values))
        parts.append(f'<polyline points="{line}" fill="none" stroke="{color}" stroke-width="2"/>')
        parts.append(f'<text x="{x(last * (position + 0.5) / len(series))}" y="{BOTTOM + 47}" fill="{color}">{name}</text>')

    return "\n".join(parts)


def axes(title, x_label, max_x, max_y):
    """Returns the functions that map values to coordinates, and the elements of the titles and the grid."""

    def x(value):
        return round(LEFT + (RIGHT - LEFT) * value / max_x, 1)

    def y(value):
        return round(BOTTOM - (BOTTOM - TOP) * value / max_y, 1)

    decimals = 1 if max_y < 40 else 0
    parts = [
        f'<text x="{x(max_x / 2)}" y="18" font-size="13">{title}</text>',
        f'<text x="{x(max_x / 2)}" y="{BOTTOM + 34}">{x_label}</text>',
    ]
    for tick in (max_y * quarter / 4 for quarter in range(5)):
        parts.append(f'<path d="M{LEFT} {y(tick)}H{RIGHT}" stroke="#ddd"/>')
        parts.append(f'<text x="{LEFT - 6}" y="{y(tick)}" dy="4" text-anchor="end">{tick:,.{decimals}f}</text>')

    return x, y, parts
