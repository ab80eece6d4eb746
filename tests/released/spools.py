#!/usr/bin/python3 -B
"""Lets a released binary write the spools that every later version must open.

    tests/released/spools.py COMMIT BINARY    writes tests/released/COMMIT/spools.tar.gz

The archive has the spools of `edge` and `far` after a kill -9, and what that version said about the first one.
`far` still has a batch that `edge` has taken.
"""

import sys
import tarfile
from pathlib import Path

from scene import Scene


def main(commit, binary):
    path = Path(__file__).parent / commit / "spools.tar.gz"
    with Scene(binary) as scene:
        scene.play()
        command = "rejects" if scene.is_first_release else "dead-letters"
        letters = scene.run("spool", command, "--json", "--dir", scene.folder / "edge")
        said = {"status.json": scene.page("edge", "/status.json"), "dead-letters.json": letters}
        scene.kill("edge")
        path.parent.mkdir(exist_ok=True)
        with tarfile.open(path, "w:gz") as archive:
            for name, text in said.items():
                (scene.folder / name).write_text(text)
                archive.add(scene.folder / name, name)
            for folder, node in (("edge", "edge"), ("far-before", "far")):
                for file in sorted((scene.folder / folder).glob("spool.db*")):
                    archive.add(file, f"{node}/{file.name}")


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) == 3 else __doc__)
