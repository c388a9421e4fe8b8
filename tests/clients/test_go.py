"""What only the library for Go has."""

import shutil
from pathlib import Path

from cluster import Cluster
from drivers import ROOT
from test_installation import copy_of, run, takes_a_lock
from test_manual import blocks


def test_the_guides_lines_install_the_module_from_git(single: Cluster, tmp_path: Path) -> None:
    repository = tmp_path / "server/holdfast.git"
    library = copy_of("go", repository)
    application = Path(shutil.copytree(library / "examples/readers_writer", tmp_path / "program"))
    # Git reads each https URL from the folder of the server, so nothing leaves this machine.
    settings = tmp_path / "gitconfig"
    settings.write_text(
        "[user]\nname = test\nemail = test@example.invalid\n"
        f'[url "{repository.parent.as_uri()}/"]\ninsteadOf = https://git.example.com/\n'
        f'[url "{tmp_path.as_uri()}/nowhere/"]\ninsteadOf = https://\n'
    )
    variables = {
        "GIT_CONFIG_GLOBAL": str(settings),
        "GIT_ALLOW_PROTOCOL": "file:https",
        "GOMODCACHE": str(tmp_path / "modules"),
        "GOFLAGS": "-modcacherw",
        "GOPROXY": "off",
    }
    for arguments in ("init --initial-branch=main", "add .", "commit --message=test"):
        run(repository, "git", *arguments.split(), **variables)
    run(application, "go", "mod", "init", "program")
    (lines,) = blocks("sh", ROOT / "docs/guide/go.md")
    run(application, "sh", "-ec", lines, **variables)
    shutil.rmtree(repository)
    run(application, "go", "build", GOMODCACHE=variables["GOMODCACHE"], GOPROXY="off")
    takes_a_lock(single, application, "./program")
