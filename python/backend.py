"""The build backend: maturin, after checks for failures that it would report only after minutes, or without their remedy."""

import re
import sys
from pathlib import Path

if sys.platform == "win32":
    sys.exit("Tenure's Python package does not run on Windows, because it needs the command tenure. Use WSL.")

# The path differs in a source distribution. Python has a TOML parser only from version 3.11 on.
for _manifest in re.findall(r'(?m)^manifest-path = "(.+)"', Path("pyproject.toml").read_text(encoding="utf-8")):
    if not Path(_manifest).exists():
        sys.exit(
            f"Tenure's Python package must be built inside its repository, but {_manifest} is missing. "
            "pip before 21.3 builds in a copy of the folder. Upgrade it with: python3 -m pip install --upgrade pip"
        )

from maturin import *  # noqa: E402, F403
