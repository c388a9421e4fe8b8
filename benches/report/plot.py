"""Draws latency against rate as SVG."""

import math
from dataclasses import dataclass

WIDTH, HEIGHT = 720, 360
LEFT, RIGHT, TOP, BOTTOM = 60, 600, 30, 310
COLOURS = {"etcd": "#b45309", "Holdfast": "#1d4ed8"}


@dataclass(frozen=True)
class Curve:
    store: str
    label: str
    # Operations a second, and milliseconds.
    points: list[tuple[int, float]]


def text(x: float, y: float, words: str, anchor: str = "middle", colour: str = "#333") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="{colour}">{words}</text>'


def line(points: list[tuple[float, float]], style: str) -> str:
    pairs = " ".join(f"{x:.0f},{y:.0f}" for x, y in points)
    return f'<polyline points="{pairs}" fill="none" {style}/>'


def draw(curves: list[Curve]) -> str:
    rates, times = zip(*(point for curve in curves for point in curve.points), strict=True)
    step = 10 ** math.floor(math.log10(max(rates)))
    step //= 2 if max(rates) < 4 * step and step > 1 else 1
    most = math.ceil(max(rates) / step) * step
    low = math.floor(math.log10(min(times)))
    high = math.floor(math.log10(max(times))) + 1

    def at(rate: float, ms: float) -> tuple[float, float]:
        height = (math.log10(ms) - low) / (high - low)
        return LEFT + (RIGHT - LEFT) * rate / most, BOTTOM - (BOTTOM - TOP) * height

    parts = [f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>']
    for ms in (10.0**power for power in range(low, high + 1)):
        parts.append(line([at(0, ms), at(most, ms)], 'stroke="#ddd"'))
        parts.append(text(LEFT - 8, at(0, ms)[1] + 4, f"{ms:,g}", "end"))
    for rate in range(0, most + 1, step):
        parts.append(text(at(rate, 1)[0], BOTTOM + 18, f"{rate:,}"))
    parts.append(text((LEFT + RIGHT) / 2, HEIGHT - 10, "locks and releases a second"))
    parts.append(text(10, 16, "milliseconds from when a lock was due", "start"))
    for number, curve in enumerate(curves):
        colour, y = COLOURS[curve.store], TOP + 20 * number + 10
        dashes = "" if curve.label == "median" else ' stroke-dasharray="5 4"'
        style = f'stroke="{colour}" stroke-width="2"{dashes}'
        parts.append(line([at(*point) for point in curve.points], style))
        parts.append(line([(RIGHT + 4, y - 4), (RIGHT + 18, y - 4)], style))
        parts.append(text(RIGHT + 22, y, f"{curve.store} {curve.label}", "start", colour))
    head = f'viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif" font-size="12"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {head}>', *parts, "</svg>\n"])
