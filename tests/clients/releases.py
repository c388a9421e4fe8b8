"""The programs of earlier releases."""

import os
from pathlib import Path

import pytest

from cluster import Cluster
from drivers import PROGRAM, ROOT

PROGRAMS = Path(os.environ.get("HOLDFAST_RELEASES", ""))
_LISTED = [line.split() for line in (ROOT / "tests/formats/releases").read_text().splitlines()]
COMMITS = {words[0]: words[2] for words in _LISTED if words[0] != "#"}
LATEST = list(COMMITS)[-1]

needs_releases = pytest.mark.skipif(
    "HOLDFAST_RELEASES" not in os.environ, reason="needs the released programs"
)


class ReleasedCluster(Cluster):
    """Members of the latest release."""

    def __init__(self, folder: Path, **settings: object) -> None:
        self._program = folder / "holdfast"
        self._program.write_text(f'#!/bin/sh\nexec "{PROGRAMS / LATEST}" "$@"\n')
        self._program.chmod(0o755)
        super().__init__(program=str(self._program), **settings)

    def upgrade(self, member: int) -> None:
        """The cluster keeps its version."""
        self._program.write_text(f'#!/bin/sh\nHOLDFAST_HOLD_VERSION=true exec "{PROGRAM}" "$@"\n')
        self.do("restart", member=member)
