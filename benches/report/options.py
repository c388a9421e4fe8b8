"""The options that several commands have."""

import argparse
import os
from pathlib import Path

from tools import TARGET


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def binary(text: str) -> Path:
    if not os.access(text, os.X_OK):
        raise argparse.ArgumentTypeError(f"{text} is not a binary")
    return Path(text).absolute()


def parser_of(command: str, description: str | None) -> argparse.ArgumentParser:
    return argparse.ArgumentParser(
        f"benches/report {command}",
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )


def add_shared(parser: argparse.ArgumentParser) -> None:
    default = os.environ.get("HOLDFAST_BIN", str(TARGET / "release/holdfast"))
    help = "what to measure (HOLDFAST_BIN, or the release build)"
    parser.add_argument("--holdfast", type=binary, default=default, help=help)
    parser.add_argument("--write", action="store_true", help="write the results to the manual")
