"""The build backend: maturin, after a check for a failure that it would report only after minutes."""

import sys

if sys.platform == "win32":
    sys.exit("Tenure's Python package does not run on Windows, because it needs the command tenure. Use WSL.")

from maturin import *  # noqa: F403
