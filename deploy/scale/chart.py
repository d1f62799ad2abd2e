"""Draws throughput against the number of workers as SVG."""

WIDTH, HEIGHT = 320, 280
LEFT, RIGHT, TOP, BOTTOM = 55, 290, 40, 230
COLOR = "#0072b2"


def draw(curves):
    """Returns one panel per curve. `curves` maps a title to (workers, throughput) pairs in order."""
    panels = [
        f'<g transform="translate({position * WIDTH})">\n{panel(title, points)}\n</g>'
        for position, (title, points) in enumerate(curves.items())
    ]
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH * len(curves)} {HEIGHT}" '
        'font-family="sans-serif" font-size="11" text-anchor="middle">',
        "<title>Throughput against the number of workers. Dashed lines show linear scaling.</title>",
        '<rect width="100%" height="100%" fill="white"/>',
        *panels,
        "</svg>\n",
    ])


def panel(title, points):
    (first_workers, first), max_workers = points[0], points[-1][0]
    linear = first * max_workers / first_workers
    highest = max(linear, *(throughput for _, throughput in points))

    def x(workers):
        return round(LEFT + (RIGHT - LEFT) * workers / max_workers, 1)

    def y(throughput):
        return round(BOTTOM - (BOTTOM - TOP) * throughput / highest, 1)

    parts = [
        f'<text x="{x(max_workers / 2)}" y="18" font-size="13">{title}</text>',
        f'<text x="{x(max_workers / 2)}" y="{BOTTOM + 34}">workers (dashed: linear scaling)</text>',
    ]
    for tick in (highest * quarter / 4 for quarter in range(5)):
        parts.append(f'<path d="M{LEFT} {y(tick)}H{RIGHT}" stroke="#ddd"/>')
        parts.append(f'<text x="{LEFT - 6}" y="{y(tick)}" dy="4" text-anchor="end">{tick:,.0f}</text>')
    parts.append(f'<path d="M{LEFT} {BOTTOM}L{RIGHT} {y(linear)}" stroke="#888" stroke-dasharray="4"/>')
    line = " ".join(f"{x(workers)},{y(throughput)}" for workers, throughput in points)
    parts.append(f'<polyline points="{line}" fill="none" stroke="{COLOR}" stroke-width="2"/>')
    for workers, throughput in points:
        position = f'x="{x(workers)}" y="{y(throughput)}"'
        parts.append(f'<circle cx="{x(workers)}" cy="{y(throughput)}" r="3.5" fill="{COLOR}"/>')
        parts.append(f'<text {position} dy="-8" fill="{COLOR}">{throughput / first:.1f}&#215;</text>')
        parts.append(f'<text x="{x(workers)}" y="{BOTTOM + 16}">{workers}</text>')
    return "\n".join(parts)
