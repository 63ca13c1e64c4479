"""Finds the ``tenure`` command."""

from __future__ import annotations

import os
import shutil
import sys
import sysconfig
from pathlib import Path

from ._errors import Unavailable


def command() -> str:
    """Finds the ``tenure`` command. Tries ``TENURE_COMMAND``, then the copy installed with this package, then ``PATH``."""
    named = os.environ.get("TENURE_COMMAND")
    if named:
        # The helper may start in another directory.
        return os.path.abspath(named) if os.sep in named else named
    # Prefer the bundled command to any other version. pip's location for it differs between --target and a virtual
    # environment or --user.
    own = [folder / "bin" for folder in list(Path(__file__).parents)[1:5:3]]
    for folder in (*own, Path(sysconfig.get_path("scripts")), Path(sys.executable).parent):
        program = folder / "tenure"
        if program.is_file():
            return str(program)
    found = shutil.which("tenure")
    if found is None:
        raise Unavailable("the command tenure was not found; install it, or set TENURE_COMMAND to its path")
    return os.path.abspath(found)
